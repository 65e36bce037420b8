// Formats numbers and names for people.

// Some invisible characters belong to their text, because they change how it looks. They are those inside an emoji and,
// as in domain names (RFC 5892), a joiner after a virama, and a non-joiner between two letters that would be joined.
const EMOJI = /(?=\p{Extended_Pictographic})\p{RGI_Emoji}/v; // the first part only makes the search faster
const AFTER_VIRAMA = /[\u094d\u09cd\u0a4d\u0acd\u0b4d\u0bcd\u0c4d\u0ccd\u0d4d\u0dca][\u200c\u200d]/v;
const ARABIC = /[\p{Script=Arabic}&&\p{Letter}]/v;
const ENDS_JOINING = /[\u0621-\u0625\u0627\u0629\u062f-\u0632\u0648\u0671-\u0677\u0688-\u0699\u06c0\u06c3-\u06cb\u06cd\u06cf\u06d2\u06d3\u06d5]/v;
const BETWEEN_JOINING = `[${ARABIC.source}--${ENDS_JOINING.source}]\\p{Mark}{0,3}\\u200c(?=${ARABIC.source})`;
const INVISIBLE = /(?! )[\p{C}\p{Z}]/v;
const SHAPED_OR_INVISIBLE = new RegExp(`(${EMOJI.source}|${AFTER_VIRAMA.source}|${BETWEEN_JOINING})|${INVISIBLE.source}`, "gv");
const grouped = new Intl.NumberFormat("en");

// Replace each invisible character with its escape in JSON, unless it belongs to its text. Otherwise it could make one
// name look like another.
export function visible(text) {
  const escape = (unit) => `\\u${unit.charCodeAt(0).toString(16).padStart(4, "0")}`;
  return text.replace(SHAPED_OR_INVISIBLE, (found, shaped) => shaped ?? found.split("").map(escape).join(""));
}

export const count = (number) => grouped.format(number);

export const plural = (number, one) => `${count(number)} ${number === 1 ? one : `${one}s`}`;

export function bytes(number) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let unit = 0;
  while (number >= 1024 && unit < units.length - 1) {
    number /= 1024;
    unit += 1;
  }
  return `${unit && number < 10 ? number.toFixed(1) : Math.round(number)} ${units[unit]}`;
}

export function duration(seconds) {
  if (seconds < 60) return `${Math.floor(seconds)} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min ${Math.floor(seconds % 60)} s`;
  if (seconds < 48 * 3600) return `${Math.floor(seconds / 3600)} h ${Math.floor((seconds % 3600) / 60)} min`;
  return `${Math.floor(seconds / 86400)} days`;
}

export function latency(seconds) {
  if (seconds === null) return "–";
  if (seconds >= 1) return `${seconds.toFixed(1)} s`;
  const milliseconds = seconds * 1000;
  return `${milliseconds < 10 ? milliseconds.toFixed(1) : Math.round(milliseconds)} ms`;
}

export function rate(number) {
  return number < 10 && number % 1 ? number.toFixed(1) : count(Math.round(number));
}
