"use strict";
// The table of all runs, and the comparison of some.

const COLUMNS = [
  ["id", "run"], ["state", "state"], ["accuracy", "accuracy", show.share], ["loss", "loss", show.number],
  ["progress", "progress", show.share], ["nodes", "nodes", show.count], ["samples", "samples", show.count],
  ["seconds", "took", show.time], ["sent", "sent", show.bytes], ["began", "began", show.date],
];
const COMPARED_MAX = 20, SHOWN_MAX = 200;

/** A figure of a run, or a setting by its whole name. */
const figure = (run, name) => run[name] ?? run.settings[name] ?? null;

/** Whether a run fits words such as: resnet lr>0.01 tag:best state:finished. */
function fits(run, words) {
  return words.every((word) => {
    const [, asked, sign, value] = word.match(/^([\w.]+)(>=|<=|>|<|=|:)(.+)$/) || [];
    if (!asked) return `${run.id} ${run.note} ${run.tags.join(" ")} ${run.command} ${run.state} ${JSON.stringify(run.settings)}`.toLowerCase().includes(word.toLowerCase());
    if (asked === "tag") return run.tags.includes(value);
    const name = asked === "lr" ? "learning_rate" : asked;
    const found = figure(run, name) ?? figure(run, Object.keys(run.settings).find((each) => each.endsWith(`.${name}`)));
    if (found === null) return false;
    if (sign === ":" || sign === "=") return String(found).toLowerCase() === value.toLowerCase() || found === +value;
    return sign[0] === ">" ? found > +value || (sign === ">=" && found === +value) : found < +value || (sign === "<=" && found === +value);
  });
}

/** Numbers by size, words by the alphabet; runs without a value come last either way. */
function inOrder(runs, name, isDown) {
  const compared = (x, y) => typeof x === "number" && typeof y === "number" ? x - y : String(x).localeCompare(String(y), "en", {numeric: true});
  return runs.map((run) => [figure(run, name), run])
    .sort(([x], [y]) => x === null || y === null ? (x === null) - (y === null) : compared(x, y) * (isDown ? -1 : 1))
    .map(([, run]) => run);
}

async function runsView(view, given) {
  const chosen = new Set((given.get("with") || "").split("|").filter(Boolean).slice(0, COMPARED_MAX));
  let [sort, isDown] = [given.get("sort") || "began", given.get("up") !== "1"];
  let axis = given.get("over") || "step", smoothing = +(given.get("smooth") || 0), runs = [], found = {};
  const search = element("input.grow", {type: "search", placeholder: "search: resnet  lr>0.01  tag:best", "aria-label": "Search runs", value: given.get("q") || "", oninput: changed});
  const order = element("select", {onchange: () => sortBy(order.value)});
  const link = element("button", {onclick: copy}, "Copy link to this view");
  const place = element("div.scroll"), said = element("span", {role: "status"}), plots = element("div.charts"), differences = element("div");
  const compared = element("section", {tabindex: "-1"}, element("h2", {}, "Compared"),
    chartChoice(axis, smoothing, (over, smooth) => { [axis, smoothing] = [over, smooth]; remember(); drawCompared(); }), plots, differences);
  const bar = element("div.row.bar", {}, said,
    element("button", {onclick: () => { compared.scrollIntoView(); compared.focus({preventScroll: true}); }}, "Show"), element("button", {onclick: chooseNone}, "Choose none"));
  const lent = element("p.lent", {hidden: true});
  view.replaceChildren(lent, element("div.row", {}, search, element("label", {}, "by ", order), link), place, bar, compared);

  async function copy() {
    try {
      await navigator.clipboard.writeText(location.href);
      link.textContent = "Copied";
    } catch { // browsers allow it at https and localhost only
      prompt("The link to this view:", location.href);
    }
  }

  /** The address names what is shown. Only called when somebody changes that, never when new figures come. */
  function remember() {
    const asked = {q: search.value, sort, up: isDown ? "" : "1", with: [...chosen].join("|"), over: axis, smooth: smoothing || ""};
    history.replaceState(null, "", `#/?${query(Object.fromEntries(Object.entries(asked).filter(([, value]) => value !== "")))}`);
  }

  function changed() {
    remember();
    draw();
  }

  function sortBy(name) {
    isDown = sort === name ? !isDown : !["id", "state"].includes(name);
    sort = name;
    changed();
  }

  function draw() {
    const settings = [...new Set(runs.flatMap((run) => Object.keys(run.settings)))].sort();
    refresh(order, COLUMNS.map(([name, label]) => element("option", {value: name}, label)),
      element("optgroup", {label: "settings"}, settings.map((name) => element("option", {value: name}, name))));
    order.value = sort;
    const columns = settings.includes(sort) ? COLUMNS.toSpliced(2, 0, [sort, sort, (value) => String(value ?? "–")]) : COLUMNS;
    const fitting = inOrder(runs.filter((run) => fits(run, search.value.split(/\s+/).filter(Boolean))), sort, isDown);
    const kind = (name, at) => at > 2 && (name !== sort || name === "began") ? ".wide" : ""; // not on a phone
    const heads = columns.map(([name, label], at) => element(`th${kind(name, at)}`, {"aria-sort": sort === name ? (isDown ? "descending" : "ascending") : "none"},
      element("button", {name: `by ${name}`, onclick: () => sortBy(name)}, label + (sort === name ? (isDown ? " ↓" : " ↑") : ""))));
    const rows = fitting.slice(0, SHOWN_MAX).map((run) => element("tr", {},
      element("td", {}, element("input", {type: "checkbox", name: `compare ${run.id}`, checked: chosen.has(run.id), "aria-label": `Compare ${run.id}`, onchange: (event) => choose(run.id, event.target)})),
      columns.map(([name, , text], at) => element(`td${at ? "" : ".name"}${kind(name, at)}`, {},
        name === "id" ? nameOf(run) : name === "state" ? state(run.state) : text(figure(run, name)),
        name === "accuracy" && run.accuracy_note && run.accuracy !== null ? element("div.soft", {title: run.accuracy_note}, run.accuracy_note.includes("cut off") ? "cut off" : run.accuracy_note.includes("copy") ? "local" : "incomplete") : ""))));
    refresh(place, !runs.length ? element("p.soft", {}, "No runs here yet. gossip demo makes one.")
      : !rows.length ? element("p.soft", {}, "No run matches this search.")
        : element("table", {}, element("thead", {}, element("tr", {}, element("th"), heads)), element("tbody", {}, rows)),
    fitting.length > SHOWN_MAX ? element("p.soft", {}, `${fitting.length - SHOWN_MAX} more: search for some of them.`) : "");
  }

  const nameOf = (run) => [element("a", {href: `#/run?${query({id: run.id})}`}, run.id), run.tags.map((tag) => [" ", element("span.tag", {}, tag)]),
    run.findings ? [" ", element("span.tag.bad", {title: "findings"}, `${run.findings} !`)] : "", run.note ? element("div.note.soft", {}, run.note) : ""].flat(2);

  function choose(id, box) {
    if (box.checked && chosen.size >= COMPARED_MAX) box.checked = false;
    else chosen[box.checked ? "add" : "delete"](id);
    remember();
    compare();
  }

  function chooseNone() {
    chosen.clear();
    for (const box of place.querySelectorAll("input:checked")) box.checked = false;
    remember();
    compare();
    search.focus();
  }

  async function compare() {
    const ids = [...chosen].join("|");
    bar.hidden = compared.hidden = !ids;
    said.textContent = `${chosen.size} chosen${chosen.size < COMPARED_MAX ? "" : ", more cannot be compared"}`;
    try {
      const answer = ids ? await ask(`api/compare?${query({ids})}`) : {};
      if (ids !== [...chosen].join("|")) return; // one more was chosen meanwhile
      found = answer;
    } catch (error) { said.textContent = error.message; }
    drawCompared();
  }

  function drawCompared() {
    drawCharts(plots, Object.entries(found).flatMap(([id, curves], number) => meanCurves(curves).map((curve) => ({label: id, curve, number}))), axis, smoothing);
    const rows = runs.filter((run) => chosen.has(run.id)), told = (run, key) => key === "command" ? run.command : run.settings[key];
    const keys = [...new Set(rows.flatMap((run) => Object.keys(run.settings))), "command"].sort()
      .filter((key) => new Set(rows.map((run) => told(run, key))).size > 1);
    refresh(differences, keys.length ? [element("h2", {}, "Where their settings differ"), element("div.scroll", {}, element("table.left", {},
      element("tr", {}, element("th", {}, ""), rows.map((run) => element("th", {}, run.id))),
      keys.map((key) => element("tr", {}, element("th", {}, key), rows.map((run) => element("td", {}, String(told(run, key) ?? "–")))))))] : "");
  }

  async function load() {
    const told = await ask("api/runs");
    runs = told.runs;
    lent.hidden = !told.volunteer;
    refresh(lent, element("b", {}, "gossip volunteer "), told.volunteer);
    draw();
    if (runs.some((run) => chosen.has(run.id) && UNDER_WAY.includes(run.state))) await compare();
  }
  await load();
  await compare();
  return {every: 5, load: () => document.hidden ? null : load()};
}

/** The nodes of a run as one curve each figure: at each time the mean of those that were there. */
function meanCurves(curves) {
  const found = new Map();
  for (const curve of curves) found.set(curve.figure, [...(found.get(curve.figure) || []), curve]);
  return [...found.values()].map((same) => {
    if (same.length === 1) return same[0];
    const lasted = ({t}) => t.at(-1) - t[0], longest = same.reduce((a, b) => (lasted(b) > lasted(a) ? b : a));
    const made = {figure: longest.figure, t: longest.t, step: [], samples: [], bytes_sent: [], y: []};
    const near = lasted(longest) / 20, places = same.map(() => 0); // nodes are not evaluated at the same moment
    for (const t of longest.t) {
      same.forEach((curve, at) => { while (places[at] < curve.t.length - 1 && curve.t[places[at]] < t) places[at]++; });
      const sum = (name, nodes) => nodes.reduce((total, [curve, at]) => total + curve[name][at], 0);
      const all = same.map((curve, at) => [curve, places[at]]).filter(([curve]) => curve.t[0] <= t + near);
      const there = all.filter(([curve]) => curve.t.at(-1) >= t - near);
      for (const name of ["step", "y"]) made[name].push(sum(name, there) / there.length);
      for (const name of ["samples", "bytes_sent"]) made[name].push(sum(name, all)); // also of those that are gone
    }
    return made;
  });
}
