"use strict";
// Shows the view that the address names, and keeps it up to date.

const VIEWS = {"": runsView, run: runView, queue: queueView, draw: drawView};
let open = {}, turns = 0;

const endCharts = (view) => { for (const place of view.querySelectorAll(".charts")) drawCharts(place, []); };

/** Models of pictures first: one drawing is for all of them. */
const inOrderOfUse = (runs) => [...runs.filter((run) => !run.is_of_table), ...runs.filter((run) => run.is_of_table)];

/** What each model reads of a picture file: the server prepares it, as gossip predict does. */
async function seen(file, models) {
  const found = await ask(`api/picture?${query(models.map(({id}) => ["id", id]))}`, file);
  return models.map(({id}) => found[id]).map(({error, pixels, features, waiting}) => error ? new Error(error)
    : Object.assign(Uint8ClampedArray.from(atob(pixels), (letter) => letter.charCodeAt(0)), {features, waiting}));
}

async function drawView(view, given) {
  const runs = (await ask("api/runs")).runs.filter((run) => run.has_model), known = new Map();
  const chosen = new Set(given.has("id") ? given.getAll("id") : inOrderOfUse(runs).slice(0, 4).map((run) => run.id));
  const said = element("p.soft", {role: "status"}), place = element("div"), title = element("h1", {}, "What do your models see?");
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
  view.replaceChildren(title, said, place, element("details", {}, element("summary", {}, "Models"), element("div.row", {}, boxes)), element("p", {}, save));
  const drawing = Draw.show(place, [], seen), ids = () => query([...chosen].map((id) => ["id", id]));

  async function load() {
    const failed = [];
    said.textContent = "loading models …";
    save.hidden = !chosen.size;
    save.href = `draw.html?${ids()}`;
    for (const id of chosen) {
      try {
        if (!known.has(id)) known.set(id, {...await ask(`api/model?${query({id})}`), id});
      } catch (error) { failed.push(`${id}: ${error.message}`); }
    }
    const models = [...chosen].filter((id) => known.has(id)).map((id) => known.get(id));
    said.textContent = failed.join(" ") || (chosen.size ? Draw.hint(models) : "Choose a model below.");
    drawing.use(models);
  }
  load();
  return {};
}

/** isNew: whether somebody went to another view, rather than loading the page. */
async function route(isNew) {
  const [, name = "", asked = ""] = location.hash.match(/^#\/(\w*)\??(.*)$/) || [];
  const main = document.getElementById("view"), view = element("div"), turn = ++turns;
  clearInterval(open.timer);
  open.close?.();
  open = {};
  for (const link of document.querySelectorAll("nav a")) {
    if (link.getAttribute("href") === `#/${name === "run" ? "" : name}`) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  let made;
  try {
    made = await (VIEWS[name] || runsView)(view, new URLSearchParams(asked));
  } catch (error) {
    view.replaceChildren(element("p.bad", {role: "alert"}, error.message));
    made = {timer: setTimeout(route, 3000)};
  }
  if (turn !== turns) { // somebody has gone on to another view meanwhile
    clearTimeout(made.timer);
    made.close?.();
    endCharts(view);
    return;
  }
  open = made;
  if (made.every) made.timer = setInterval(() => made.load()?.catch?.(() => {}), 1000 * made.every);
  endCharts(main);
  main.replaceChildren(view);
  document.title = made.title ? `${made.title} – gossip` : "gossip";
  if (isNew) {
    scrollTo(0, 0);
    main.focus({preventScroll: true}); // for the keyboard, and for those who hear the page
  }
}
addEventListener("hashchange", () => route(true));
route();
