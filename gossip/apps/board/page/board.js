"use strict";
// Routes the URL to a view, and keeps that view up to date.

const VIEWS = {"": runsView, run: runView, queue: queueView, draw: drawView};
let open = {}, navigations = 0;

const endCharts = (view) => { for (const place of view.querySelectorAll(".charts")) drawCharts(place, []); };

/** Sorts image models first, since they all share one drawing. */
const imageModelsFirst = (runs) => [...runs.filter((run) => !run.is_of_table), ...runs.filter((run) => run.is_of_table)];

/** Has the server convert an image file to each model's input, as gossip predict does. */
async function preprocessOnServer(file, models) {
  const results = await ask(`api/picture?${query(models.map(({id}) => ["id", id]))}`, file);
  return models.map(({id}) => results[id]).map(({error, pixels, features, waiting}) => error ? new Error(error)
    : Object.assign(Uint8ClampedArray.from(atob(pixels), (letter) => letter.charCodeAt(0)), {features, waiting}));
}

async function drawView(view, params) {
  const runs = (await ask("api/runs")).runs.filter((run) => run.has_model), modelCache = new Map();
  const chosen = new Set(params.has("id") ? params.getAll("id") : imageModelsFirst(runs).slice(0, 4).map((run) => run.id));
  const message = element("p.soft", {role: "status"}), place = element("div"), title = element("h1", {}, "What do your models see?");
  if (!runs.length) {
    view.replaceChildren(title, element("p.soft", {}, "No trained model here yet. gossip demo makes one."));
    return {};
  }
  const save = element("a", {download: "draw.html"}, "Save this page as one file");
  const boxes = runs.slice(0, 40).map((run) => element("label", {}, element("input", {type: "checkbox", checked: chosen.has(run.id), onchange: (event) => {
    chosen[event.target.checked ? "add" : "delete"](run.id);
    history.replaceState(null, "", `#/draw?${ids()}`);
    load();
  }}), " ", run.id));
  view.replaceChildren(title, message, place, element("details", {}, element("summary", {}, "Models"), element("div.row", {}, boxes)), element("p", {}, save));
  const drawing = Draw.show(place, [], preprocessOnServer), ids = () => query([...chosen].map((id) => ["id", id]));

  async function load() {
    const failed = [];
    message.textContent = "loading models …";
    save.hidden = !chosen.size;
    save.href = `draw.html?${ids()}`;
    for (const id of chosen) {
      try {
        if (!modelCache.has(id)) modelCache.set(id, {...await ask(`api/model?${query({id})}`), id});
      } catch (error) { failed.push(`${id}: ${error.message}`); }
    }
    const models = [...chosen].filter((id) => modelCache.has(id)).map((id) => modelCache.get(id));
    message.textContent = failed.join(" ") || (chosen.size ? Draw.hint(models) : "Choose a model below.");
    drawing.use(models);
  }
  load();
  return {};
}

/** Shows the view for the URL. isNew is true after a navigation, false on page load. */
async function route(isNew) {
  const [, name = "", queryString = ""] = location.hash.match(/^#\/(\w*)\??(.*)$/) || [];
  const main = document.getElementById("view"), view = element("div"), navigation = ++navigations;
  clearInterval(open.timer);
  open.close?.();
  open = {};
  for (const link of document.querySelectorAll("nav a")) {
    if (link.getAttribute("href") === `#/${name === "run" ? "" : name}`) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  let handle;
  try {
    handle = await (VIEWS[name] || runsView)(view, new URLSearchParams(queryString));
  } catch (error) {
    view.replaceChildren(element("p.bad", {role: "alert"}, error.message));
    handle = {timer: setTimeout(route, 3000)};
  }
  if (navigation !== navigations) { // the user has navigated elsewhere meanwhile
    clearTimeout(handle.timer);
    handle.close?.();
    endCharts(view);
    return;
  }
  open = handle;
  if (handle.every) handle.timer = setInterval(() => handle.load()?.catch?.(() => {}), 1000 * handle.every);
  endCharts(main);
  main.replaceChildren(view);
  document.title = handle.title ? `${handle.title} – gossip` : "gossip";
  if (isNew) {
    scrollTo(0, 0);
    main.focus({preventScroll: true}); // for keyboard and screen reader users
  }
}
addEventListener("hashchange", () => route(true));
route();
