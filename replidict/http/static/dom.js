// Creates and updates elements. What has not changed is left alone, so that the selection and the focus are kept.

import {visible} from "./words.js";

export const byId = (id) => document.getElementById(id);

export function element(name, properties = {}, ...children) {
  const made = document.createElement(name);
  Object.assign(made, properties);
  made.append(...children);
  return made;
}

export function setText(target, text) {
  if (target.textContent !== text) target.textContent = text;
}

export function show(target, isShown) {
  if (target.hidden === isShown) target.hidden = !isShown;
}

// Give `parent` one child for each item, in order. `make(item)` creates a child, and `fill(child, item)` updates it.
export function keep(parent, items, make, fill) {
  while (parent.children.length > items.length) parent.lastElementChild.remove();
  items.forEach((item, number) => {
    // The space separates the children when they are copied or read aloud.
    if (number === parent.children.length) parent.append(make(item), " ");
    fill(parent.children[number], item);
  });
}

// Show these rows in a table. A cell is a text, [text, class], or {parts: [[text, class], ...]}. A part that is a bar
// has a third member: the fraction that is filled. In a text without a class, invisible characters are escaped.
export function fillTable(table, rows) {
  const labels = [...table.tHead.rows[0].cells].map((cell) => cell.textContent);
  const numbers = [...table.tHead.rows[0].cells].map((cell) => cell.classList.contains("number"));
  const makeRow = () => {
    const cells = labels.map((label, number) => {
      const cell = element("td", {className: numbers[number] ? "number" : ""});
      cell.dataset.label = label;
      cell.append(element("span"));
      return cell;
    });
    return element("tr", {}, ...cells);
  };
  keep(table.tBodies[0], rows, makeRow, (row, cells) => {
    cells.forEach((cell, number) => {
      const parts = cell.parts ?? [Array.isArray(cell) ? cell : [visible(cell), ""]];
      keep(row.cells[number].firstElementChild, parts, () => element("span"), (part, [text, className, filled]) => {
        setText(part, text);
        if (part.className !== className) part.className = className;
        if (filled !== undefined) part.style.setProperty("--filled", `${100 * filled}%`);
      });
    });
  });
}
