"use strict";
// What all views use: elements, numbers as text, and requests. Text from runs is only ever set as text.

const COLOURS = ["#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#7b4fa3", "#6b7280"];
const DASHES = [[], [8, 4], [2, 4], [10, 4, 2, 4]]; // for those who cannot tell the colours, and for more than eight

/** element("p.soft", {title: "..."}, "text", child, ...); on...: a listener. */
function element(kind, given = {}, ...children) {
  const [tag, ...classes] = kind.split(".");
  const made = document.createElement(tag || "div");
  made.className = classes.join(" ");
  for (const [name, value] of Object.entries(given)) {
    if (name.startsWith("on")) made.addEventListener(name.slice(2), value);
    else if (name in made && typeof value !== "string") made[name] = value;
    else made.setAttribute(name, value);
  }
  made.append(...children.flat().filter((child) => child !== null && child !== undefined && child !== ""));
  return made;
}

const show = {
  count: (value) => value === null || value === undefined ? "–" : Math.abs(value) < 1e4 ? String(Math.round(value))
    : Intl.NumberFormat("en", {notation: "compact", maximumFractionDigits: 1}).format(value),
  rate: (value) => value > 0 && value < 10 ? show.number(value) : show.count(value),
  bytes: (value) => value === null || value === undefined ? "–" : value < 1e3 ? `${Math.round(value)} B`
    : value < 1e6 ? `${(value / 1e3).toFixed(0)} kB` : value < 1e9 ? `${(value / 1e6).toFixed(1)} MB` : `${(value / 1e9).toFixed(2)} GB`,
  share: (value) => value === null || value === undefined ? "–" : `${(100 * value).toFixed(1)} %`,
  number: (value) => value === null || value === undefined ? "–" : String(+Number(value).toPrecision(3)),
  time: (value) => {
    if (value === null || value === undefined) return "–";
    if (value < 100) return `${Math.round(value)} s`;
    if (value < 5400) return `${Math.round(value / 60)} min`;
    return value < 172800 ? `${(value / 3600).toFixed(1)} h` : `${(value / 86400).toFixed(1)} days`;
  },
  date: (value) => value ? new Date(1000 * value).toLocaleString(undefined, {dateStyle: "medium", timeStyle: "short"}) : "–",
};

/** Shows these children in a place. What looks the same is left alone, and what had the focus has it again. */
function refresh(place, ...children) {
  const made = place.cloneNode(), named = (each) => each.name || each.getAttribute("href");
  made.append(...element("div", {}, ...children).childNodes);
  if (made.isEqualNode(place)) return;
  const focused = place.contains(document.activeElement) && named(document.activeElement);
  place.replaceChildren(...made.childNodes);
  if (focused) [...place.querySelectorAll("a, button, input")].find((each) => named(each) === focused)?.focus({preventScroll: true});
}

/** Asks the server; with `body`, a file or plain data, it does something. Throws an Error with one sentence. */
async function ask(path, body) {
  const options = body === undefined ? {} : {method: "POST", body: body instanceof Blob ? body : JSON.stringify(body), headers: {"x-gossip-board": "1"}};
  let answer;
  try {
    answer = await fetch(path, options);
  } catch {
    connected(false);
    throw new Error("The board does not answer. The page will reconnect by itself.");
  }
  connected(true);
  if (answer.status === 401 || answer.status === 403) throw new Error(await answer.text());
  const found = await answer.json();
  if (found.error) throw new Error(found.error);
  return found;
}

function connected(isThere) {
  const place = document.getElementById("link");
  if (place) place.textContent = isThere ? "" : "no connection";
}

const UNDER_WAY = ["running", "paused", "preparing"]; // states of runs
const state = (name) => element(`span.state.${String(name).replace(/\W/g, "")}`, {}, String(name));
const query = (given) => new URLSearchParams(given).toString();
