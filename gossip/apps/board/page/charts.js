"use strict";
// Curves over steps, time, samples or bytes.

const AXES = {step: "steps", t: "time", samples: "samples", bytes_sent: "bytes sent"};
const FIGURES = {accuracy: "accuracy", loss: "loss", held_out_loss: "loss on held-out samples", own_accuracy: "accuracy on its own samples", samples_per_s: "samples per second"};
const AXIS_TEXT = {step: show.count, t: show.time, samples: show.count, bytes_sent: show.bytes};
const TIME_UNITS = [[86400, "d"], [3600, "h"], [60, "min"]];
/** Writes a tick's seconds in the largest unit that needs no rounding. */
const timeTick = (seconds) => {
  const [size, unit] = TIME_UNITS.find(([size]) => seconds && seconds % size === 0) ?? [1, "s"];
  return `${seconds / size} ${unit}`;
};
const TIME_TICKS_S = [1, 2, 5, 10, 20, 60, 120, 300, 600, 1800, 3600, 7200, 21600, 43200, ...[1, 2, 5, 10, 30, 100, 1000].map((days) => 86400 * days)];
const MEAN_POINTS_MAX = 300;

/** Returns the charts' titles, which say what the speed counts, and whose it is. */
const chartTitles = (unit, whose) => ({...FIGURES, samples_per_s: `${unit} per second, ${whose}`});

/** Merges a run's nodes into one curve per metric: the mean of the nodes active at each time, or the sum of their speeds. */
function meanCurves(curves) {
  return [...Map.groupBy(curves, (curve) => curve.figure).values()].map((series) => series.length === 1 ? series[0] : meanCurve(series));
}

/** Steps grow by the mean of the nodes' new steps, and samples and bytes by their sum, so none falls when a node joins or restarts. */
function meanCurve(series) {
  const times = [...new Set(series.flatMap((curve) => curve.t))].sort((a, b) => a - b), {figure} = series[0];
  const stride = Math.ceil(times.length / Math.min(MEAN_POINTS_MAX, 2 * Math.max(...series.map(({t}) => t.length))));
  const mean = {figure, t: times.filter((_, at) => at % stride === 0 || at === times.length - 1), step: [], samples: [], bytes_sent: [], y: []};
  const nodes = series.map((curve) => resampled(curve, mean.t)), sum = (values) => values.reduce((a, b) => a + b, 0);
  mean.t.forEach((_, at) => {
    const now = (name) => nodes.filter((node) => node.isActive[at]).map((node) => node[name][at]);
    const growth = (name) => nodes.map((node) => Math.max(0, node[name][at] - (node[name][at - 1] ?? 0)));
    const newSteps = at ? growth("step").filter((steps, number) => steps && nodes[number].isActive[at - 1]) : now("step");
    mean.step.push((mean.step.at(-1) ?? 0) + sum(newSteps) / (newSteps.length || 1));
    for (const name of ["samples", "bytes_sent"]) mean[name].push((mean[name].at(-1) ?? 0) + sum(growth(name)));
    mean.y.push(sum(now("y")) / (figure === "samples_per_s" ? 1 : now("y").length));
  });
  return mean;
}

/** Interpolates a curve at ascending times. Nodes report at different moments, so one is active for an interval after its last point. */
function resampled(curve, times) {
  const {t} = curve, interval = (t.at(-1) - t[0]) / (t.length - 1) || 0, result = {step: [], samples: [], bytes_sent: [], y: []};
  let next = 0;
  for (const time of times) {
    while (next < t.length - 1 && t[next] < time) next++;
    const last = Math.max(0, next - 1), share = t[next] > t[last] ? Math.min(1, (time - t[last]) / (t[next] - t[last])) : 1;
    for (const name in result) result[name].push(time < t[0] && name !== "y" ? 0 : curve[name][last] * (1 - share) + curve[name][next] * share);
  }
  return {...result, isActive: times.map((time) => time >= t[0] && time <= t.at(-1) + interval)};
}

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

/** Returns round values for the ticks of a logarithmic axis. All numbers are exponents of 10. */
function logTicks(low, high) {
  const multiples = (step, from, to) => Array.from({length: Math.floor(to / step) - Math.ceil(from / step) + 1}, (_, at) => (Math.ceil(from / step) + at) * step);
  if (high - low > 2.5) return multiples(Math.ceil((high - low) / 6), low, high);
  if (high - low > 0.9) return multiples(1, low - 1, high).flatMap((power) => [1, 2, 5].map((digit) => power + Math.log10(digit))).filter((tick) => tick >= low && tick <= high);
  const power = Math.floor(low), [from, to] = [10 ** (low - power), 10 ** (high - power)], unit = 10 ** Math.floor(Math.log10((to - from) / 7));
  return multiples(unit * [1, 2, 5, 10].find((digit) => 7 * digit * unit >= to - from), from, to).map((value) => power + Math.log10(value));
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
  // uPlot finds no ticks for very large or small values, so it gets their logarithms, or multiples of `unit`.
  let unit = 1;
  const toPlot = (y) => y === null || y === undefined ? y : isLogarithmic ? Math.log10(y) : y / unit, fromPlot = (y) => isLogarithmic ? 10 ** y : y * unit;
  const tickText = (y) => isShare ? `${+(100 * y).toFixed(1)} %` : y && Math.abs(Math.log10(Math.abs(y))) > 4.5 ? (+y.toPrecision(3)).toExponential() : String(+y.toPrecision(4));
  const padded = (_, low, high) => [low - Math.max(0.01, (high - low) / 20), high + Math.max(0.01, (high - low) / 20)];
  const plot = new uPlot({
    title, width: 400, height: 260,
    scales: {x: {time: false}, y: isLogarithmic ? {range: padded} : {}},
    series: [
      {label: AXES[axis], value: (_, value) => AXIS_TEXT[axis](value)},
      ...curves.map(({label}, at) => ({
        label, stroke: COLOURS[colour(at)], dash: DASHES[dash(at)], width: 1.6, spanGaps: true,
        value: (_, value) => value === null || value === undefined ? "–" : (isShare ? show.share : show.number)(fromPlot(value)),
      })),
    ],
    axes: [
      {stroke, grid, ticks: grid, space: 70, values: (_, values) => values.map(axis === "t" ? timeTick : AXIS_TEXT[axis]), ...(axis === "t" && {incrs: TIME_TICKS_S})},
      {stroke, grid, ticks: grid, size: 64, values: (_, values) => values.map(fromPlot).map(tickText), ...(isLogarithmic && {splits: (_, __, low, high) => logTicks(low, high)})},
    ],
    legend: {show: curves.length <= 20, markers: {dash: (_, at) => ["solid", "dashed", "dotted", "double"][at && dash(at - 1)]}},
  }, [[], ...curves.map(() => [])], card);
  const observer = new ResizeObserver(() => {
    const width = Math.max(200, card.clientWidth - 24);
    if (Math.abs(plot.width - width) > 1) plot.setSize({width, height: 260});
  });
  observer.observe(card);
  const set = ([xs, ...columns]) => {
    const x = plot.data[0], isWhole = !x.length || (plot.scales.x.min <= x[0] && plot.scales.x.max >= x.at(-1));
    const largest = Math.max(...columns.map((ys) => ys.reduce((most, y) => Math.max(most, Math.abs(y ?? 0)), 0)));
    unit = largest > 1e-300 ? 10 ** Math.floor(Math.log10(largest)) : 1;
    plot.setData([xs, ...columns.map((ys) => ys.map(toPlot))], isWhole); // a zoomed chart stays zoomed
    if (!isWhole) plot.redraw();
  };
  return {card, plot, set, end: () => { observer.disconnect(); plot.destroy(); }};
}

/**
 * Shows one chart per metric in an element, updating the charts that already exist.
 * curves: [{label, curve, start, number}], where start is the time origin and number selects the colour.
 */
function drawCharts(place, curves, axis, smoothing, titles = FIGURES) {
  const byMetric = Map.groupBy(curves.filter(({curve}) => curve.y.length), ({curve}) => curve.figure);
  const order = Object.keys(FIGURES), existing = place.charts || new Map();
  const names = [...byMetric.keys()].sort((a, b) => (order.indexOf(a) + 1 || 99) - (order.indexOf(b) + 1 || 99) || a.localeCompare(b));
  place.charts = new Map(names.map((name) => {
    const series = byMetric.get(name);
    const isLogarithmic = name.includes("loss") && series.every(({curve}) => curve.y.every((y) => y > 0));
    const key = JSON.stringify([titles[name] || name, axis, isLogarithmic, series.map(({label}) => label)]);
    const plot = existing.get(key) || chart(titles[name] || name, series, axis, isLogarithmic);
    plot.set(table(series, axis, smoothing));
    return [key, plot];
  }));
  for (const [key, old] of existing) if (!place.charts.has(key)) old.end();
  const cards = [...place.charts.values()].map(({card}) => card);
  if (cards.length !== place.children.length || cards.some((card, at) => card !== place.children[at])) place.replaceChildren(...cards);
}

/** Creates the axis and smoothing controls, which call change(axis, smoothing). `more` are further controls. */
function chartChoice(axis, smoothing, change, ...more) {
  const over = element("select", {onchange: () => change(over.value, +smooth.value)},
    Object.entries(AXES).map(([name, label]) => element("option", {value: name, selected: name === axis}, label)));
  const smooth = element("input", {type: "range", min: "0", max: "0.98", step: "0.02", value: String(smoothing),
    oninput: () => change(over.value, +smooth.value)});
  return element("div.row", {}, element("label", {}, "over ", over), more, element("label.row", {}, "smoothing", smooth));
}
