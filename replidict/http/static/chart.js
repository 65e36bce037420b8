// Small charts of the last minutes, drawn as SVG.

import {element} from "./dom.js";
import {duration} from "./words.js";

const SVG = "http://www.w3.org/2000/svg";
const HEIGHT = 100;

// Draw a chart into `target`. Each of the `lines` has a `name`, a CSS class, and `values`: the oldest first, and null
// where a value is missing. `label` formats a value as text, and `title` names the chart for screen readers.
export function draw(target, {lines, seconds, label, title, area = false}) {
  const top = nice(Math.max(...lines.flatMap(({values}) => values.map((value) => value ?? 0))));
  if (!target.firstChild) target.append(frame());
  const svg = target.querySelector("svg");
  const length = lines[0].values.length;
  svg.setAttribute("viewBox", `0 0 ${length - 1} ${HEIGHT}`);
  svg.setAttribute("aria-label", `${title}: ${lines.map(({name, values}) => describe(name, values, label)).join("; ")}`);
  const y = (value) => HEIGHT - (value / top) * HEIGHT;
  const paths = lines.map(({values, className}) => path(points(values, y), `line ${className}`));
  const from = lines[0].values.findIndex((value) => value !== null);
  if (area && from >= 0) paths.unshift(path(`${points(lines[0].values, y)}V${HEIGHT}H${from}Z`, "area"));
  paths.unshift(path(`M0 ${HEIGHT}H${length - 1}`, "base"), path(`M0 0H${length - 1}`, "top"));
  svg.replaceChildren(...paths);
  target.querySelector(".most").textContent = label(top);
  target.querySelector(".from").textContent = `${duration(seconds).replace(/ 0 s$/, "")} ago`;
}

function frame() {
  const svg = document.createElementNS(SVG, "svg");
  svg.setAttribute("preserveAspectRatio", "none");
  svg.setAttribute("role", "img");
  const above = element("div", {className: "scale"}, element("span", {className: "most"}));
  const below = element("div", {className: "scale"}, element("span", {className: "from"}), element("span", {}, "now"));
  const made = document.createDocumentFragment();
  made.append(above, svg, below);
  return made;
}

function path(d, className) {
  const made = document.createElementNS(SVG, "path");
  made.setAttribute("d", d);
  made.setAttribute("class", className);
  return made;
}

// Return the SVG path of a line. Missing values leave gaps, and a value between two gaps becomes a short stroke.
function points(values, y) {
  let d = "";
  values.forEach((value, x) => {
    if (value === null) return;
    const begins = x === 0 || values[x - 1] === null;
    const alone = begins && (x === values.length - 1 || values[x + 1] === null);
    d += alone ? `M${x - 0.5} ${y(value)}h1` : `${begins ? "M" : "L"}${x} ${y(value)}`;
  });
  return d;
}

// Return the smallest number of the series ..., 0.5, 1, 2, 5, 10, 20, ... that is not below this value.
function nice(value) {
  if (!(value > 0)) return 1;
  const power = 10 ** Math.floor(Math.log10(value));
  return [1, 2, 5, 10].find((step) => step * power >= value) * power;
}

function describe(name, values, label) {
  const known = values.filter((value) => value !== null);
  if (!known.length) return `${name} none`;
  return `${name} ${label(known.at(-1))} now, ${label(Math.max(...known))} at most`;
}
