"use strict";
// Curves over steps, time, samples or bytes.

const AXES = {step: "steps", t: "time", samples: "samples", bytes_sent: "bytes sent"};
const FIGURES = {accuracy: "accuracy", loss: "loss", held_out_loss: "loss on held-out samples", own_accuracy: "accuracy on its own samples", samples_per_s: "samples per second"};

/** Mean of each value and those before it, which weigh less the further back; weight 0 to 1. */
function smoothed(values, weight) {
  let mean = 0, total = 0;
  return values.map((value) => {
    if (value === null) return null;
    mean = mean * weight + value * (1 - weight);
    total = total * weight + (1 - weight);
    return mean / total;
  });
}

/** What uPlot draws: all x, then the y of each curve. */
function table(curves, axis, smoothing) {
  const tables = curves.map(({curve, start}) => {
    const isCounted = axis === "step" && !curve.step.some(Boolean); // a command may print a loss and no step
    const first = axis === "t" ? start ?? curve.t[0] : 0;
    const points = curve[axis].map((x, at) => [isCounted ? at : x - first, curve.y[at]]).sort((a, b) => a[0] - b[0]);
    return [points.map((point) => point[0]), smoothed(points.map((point) => point[1]), smoothing)];
  });
  return tables.length === 1 ? tables[0] : uPlot.join(tables);
}

/** An empty chart for one figure of several curves. Returns its element, `set` for the numbers, and `end`. */
function chart(title, curves, axis, isLogarithmic) {
  const card = element("div.card", {role: "img", "aria-label": `${title} over ${AXES[axis]}`});
  const probe = element("i", {style: "color: var(--soft); background: var(--rule); display: none"});
  document.body.append(probe);
  const {color: stroke, backgroundColor} = getComputedStyle(probe), grid = {stroke: backgroundColor, width: 1};
  probe.remove();
  const isShare = ["accuracy", "own_accuracy"].includes(curves[0].curve.figure);
  const colour = (at) => (curves[at].number ?? at) % COLOURS.length, dash = (at) => Math.floor((curves[at].number ?? at) / COLOURS.length) % DASHES.length;
  const plot = new uPlot({
    title, width: 400, height: 260,
    scales: {x: {time: false}, y: {distr: isLogarithmic ? 3 : 1}},
    series: [
      {label: AXES[axis], value: (_, value) => axis === "t" ? show.time(value) : show.count(value)},
      ...curves.map(({label}, at) => ({
        label, stroke: COLOURS[colour(at)], dash: DASHES[dash(at)], width: 1.6, spanGaps: true,
        value: (_, value) => value === null || value === undefined ? "–" : isShare ? show.share(value) : show.number(value),
      })),
    ],
    axes: [
      {stroke, grid, ticks: grid, values: (_, values) => values.map(axis === "t" ? show.time : show.count)},
      {stroke, grid, ticks: grid, size: 58, values: (_, values) => values.map((value) => value === null ? "" : isShare ? `${+(100 * value).toFixed(1)} %` : String(+value.toPrecision(4)))},
    ],
    legend: {show: curves.length <= 20, markers: {dash: (_, at) => ["solid", "dashed", "dotted", "double"][at && dash(at - 1)]}},
  }, [[], ...curves.map(() => [])], card);
  const observer = new ResizeObserver(() => {
    const width = Math.max(200, card.clientWidth - 24);
    if (Math.abs(plot.width - width) > 1) plot.setSize({width, height: 260});
  });
  observer.observe(card);
  const set = (data) => {
    const x = plot.data[0], isWhole = !x.length || (plot.scales.x.min <= x[0] && plot.scales.x.max >= x.at(-1));
    plot.setData(data, isWhole); // a zoomed chart stays zoomed
    if (!isWhole) plot.redraw();
  };
  return {card, set, end: () => { observer.disconnect(); plot.destroy(); }};
}

/**
 * Shows all figures of some curves in a place, a chart each. A chart that is there already only gets new numbers.
 * curves: [{label, curve}], curve as the server sends it; start: a time to count from; number: for the same colour in all.
 */
function drawCharts(place, curves, axis, smoothing, titles = FIGURES) {
  const found = new Map();
  for (const each of curves) {
    if (each.curve.y.length) found.set(each.curve.figure, [...(found.get(each.curve.figure) || []), each]);
  }
  const order = Object.keys(FIGURES), known = place.charts || new Map();
  const names = [...found.keys()].sort((a, b) => (order.indexOf(a) + 1 || 99) - (order.indexOf(b) + 1 || 99) || a.localeCompare(b));
  place.charts = new Map(names.map((name) => {
    const same = found.get(name);
    const isLogarithmic = name.includes("loss") && same.every(({curve}) => curve.y.every((y) => y > 0));
    const key = JSON.stringify([name, axis, isLogarithmic, same.map(({label}) => label)]);
    const made = known.get(key) || chart(titles[name] || name, same, axis, isLogarithmic);
    made.set(table(same, axis, smoothing));
    return [key, made];
  }));
  for (const [key, old] of known) if (!place.charts.has(key)) old.end();
  const cards = [...place.charts.values()].map(({card}) => card);
  if (cards.length !== place.children.length || cards.some((card, at) => card !== place.children[at])) place.replaceChildren(...cards);
}

/** Choice of axis and smoothing; change(axis, smoothing). */
function chartChoice(axis, smoothing, change) {
  const over = element("select", {onchange: () => change(over.value, +smooth.value)},
    Object.entries(AXES).map(([name, label]) => element("option", {value: name, selected: name === axis}, label)));
  const smooth = element("input", {type: "range", min: "0", max: "0.98", step: "0.02", value: String(smoothing),
    oninput: () => change(over.value, +smooth.value)});
  return element("div.row", {}, element("label", {}, "over ", over), element("label.row", {}, "smoothing", smooth));
}
