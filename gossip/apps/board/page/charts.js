"use strict";
// Curves over steps, time, samples or bytes.

const AXES = {step: "steps", t: "time", samples: "samples", bytes_sent: "bytes sent"};
const FIGURES = {accuracy: "accuracy", loss: "loss", held_out_loss: "loss on held-out samples", own_accuracy: "accuracy on its own samples", samples_per_s: "samples per second"};

/** Returns the debiased exponential moving average; weight is 0 to 1. */
function smoothed(values, weight) {
  let mean = 0, total = 0;
  return values.map((value) => {
    if (value === null) return null;
    mean = mean * weight + value * (1 - weight);
    total = total * weight + (1 - weight);
    return mean / total;
  });
}

/** Returns uPlot's data: all x values, then the y values of each curve. */
function table(curves, axis, smoothing) {
  const tables = curves.map(({curve, start}) => {
    const isCounted = axis === "step" && !curve.step.some(Boolean); // a command may print a loss and no step
    const first = axis === "t" ? start ?? curve.t[0] : 0;
    const points = curve[axis].map((x, at) => [isCounted ? at : x - first, curve.y[at]]).sort((a, b) => a[0] - b[0]);
    return [points.map((point) => point[0]), smoothed(points.map((point) => point[1]), smoothing)];
  });
  return tables.length === 1 ? tables[0] : uPlot.join(tables);
}

/** Creates an empty chart for one metric. Returns its element, `set` to update it and `end` to destroy it. */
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
 * Shows one chart per metric in an element, updating the charts that already exist.
 * curves: [{label, curve, start, number}], where start is the time origin and number selects the colour.
 */
function drawCharts(place, curves, axis, smoothing, titles = FIGURES) {
  const byMetric = new Map();
  for (const entry of curves) {
    if (entry.curve.y.length) byMetric.set(entry.curve.figure, [...(byMetric.get(entry.curve.figure) || []), entry]);
  }
  const order = Object.keys(FIGURES), existing = place.charts || new Map();
  const names = [...byMetric.keys()].sort((a, b) => (order.indexOf(a) + 1 || 99) - (order.indexOf(b) + 1 || 99) || a.localeCompare(b));
  place.charts = new Map(names.map((name) => {
    const series = byMetric.get(name);
    const isLogarithmic = name.includes("loss") && series.every(({curve}) => curve.y.every((y) => y > 0));
    const key = JSON.stringify([name, axis, isLogarithmic, series.map(({label}) => label)]);
    const plot = existing.get(key) || chart(titles[name] || name, series, axis, isLogarithmic);
    plot.set(table(series, axis, smoothing));
    return [key, plot];
  }));
  for (const [key, old] of existing) if (!place.charts.has(key)) old.end();
  const cards = [...place.charts.values()].map(({card}) => card);
  if (cards.length !== place.children.length || cards.some((card, at) => card !== place.children[at])) place.replaceChildren(...cards);
}

/** Creates the axis and smoothing controls, which call change(axis, smoothing). */
function chartChoice(axis, smoothing, change) {
  const over = element("select", {onchange: () => change(over.value, +smooth.value)},
    Object.entries(AXES).map(([name, label]) => element("option", {value: name, selected: name === axis}, label)));
  const smooth = element("input", {type: "range", min: "0", max: "0.98", step: "0.02", value: String(smoothing),
    oninput: () => change(over.value, +smooth.value)});
  return element("div.row", {}, element("label", {}, "over ", over), element("label.row", {}, "smoothing", smooth));
}
