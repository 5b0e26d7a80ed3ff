"use strict";
// Shows the confusion matrix and most confident mistakes of a run's newest model.

/** Polls for the report while the page is open, since an active run saves newer models. */
function mistakes(id) {
  const place = element("section");
  let timer, isClosed = false;
  async function load() {
    let wait = 30;
    try {
      const report = document.hidden ? null : await ask(`api/mistakes?${query({id})}`);
      if (report && !isClosed) draw(report);
      if (report?.is_working) wait = 1;
    } catch { /* the page already shows a connection error */ }
    if (!isClosed) timer = setTimeout(load, 1000 * wait);
  }
  function draw(report) {
    const message = report.said || (report.mistakes ? "" : report.is_working ? "The model is tried on the held-out samples …" : "");
    refresh(place, message || report.mistakes ? element("h2", {}, "What it gets wrong") : "", message ? element("p.soft", {role: "status"}, message) : "",
      report.mistakes ? reportView(report) : "");
  }
  load();
  return {place, close: () => { isClosed = true; clearTimeout(timer); }};
}

function reportView(report) {
  const count = report.samples.toLocaleString("en"), when = report.step === null ? "" : `, after ${report.step.toLocaleString("en")} steps`;
  const summary = element("p.soft", {}, `${show.share(report.accuracy)} of ${count} held-out samples are right${when}.`, swarmSummary(report.of_all || [], report.accuracy_note));
  if (!report.mistakes.length) return [summary];
  return [summary, element("div.wrong", {},
    element("div", {}, element("h3", {}, "Confused classes"), element("div.scroll", {}, report.confusion ? confusion(report) : pairs(report))),
    element("div", {}, element("h3", {}, "Surest mistakes"), report.no_pictures ? element("p.soft", {}, report.no_pictures) : "",
      report.is_of_table || report.no_pictures ? rows(report) : pictures(report)))];
}

/** Describes the accuracy over all members, if the samples above are only this member's. */
function swarmSummary(counts, note) {
  if (!counts.length) return "";
  const sum = (column) => counts.reduce((total, row) => total + row[column], 0);
  const classes = counts.slice(0, 12).map(([name, right, samples]) => `${name} ${show.share(right / samples)}`).join(", ");
  return ` These are this member's own. Over the members' ${sum(2).toLocaleString("en")}: ${show.share(sum(1) / sum(2))} (${classes}${counts.length > 12 ? " …" : ""})${note ? `; ${note}` : ""}.`;
}

/** Draws the confusion matrix: true classes as rows, predictions as columns, shaded by frequency. */
function confusion({classes, confusion: counts}) {
  const cell = (count, total, isRight) => {
    const strength = count ? Math.round(5 + 75 * Math.sqrt(count / total)) : 0;
    return element("td", {style: `background: color-mix(in srgb, var(--${isRight ? "good" : "bad"}) ${strength}%, transparent)`}, count ? String(count) : "");
  };
  return element("table.confusion", {},
    element("thead", {}, element("tr", {}, element("th.soft", {}, "is ↓ taken for →"), classes.map((name) => element("th", {title: name}, element("span", {}, name))), element("th.share", {}, "right"))),
    element("tbody", {}, classes.map((name, label) => {
      const total = counts[label].reduce((a, b) => a + b, 0);
      return element("tr", {}, element("th", {title: name}, name), counts[label].map((count, answer) => cell(count, total, label === answer)),
        element("td.share", {}, total ? show.share(counts[label][label] / total) : "–"));
    })));
}

const pairs = (report) => element("table.pairs.left", {}, report.pairs.map(([label, answer, count, total]) => element("tr", {},
  element("td", {}, element("b", {}, label), " taken for ", element("b", {}, answer)), element("td", {}, `${count} of ${total}`))));

function pictures({mistakes, backbone, shape: [height, width, channels]}) {
  return element("div.pictures", {}, mistakes.map((mistake) => {
    const canvas = element(backbone ? "canvas.photo" : "canvas", {width, height, role: "img", "aria-label": `${mistake.name}: ${mistake.class}`});
    const data = Uint8Array.from(atob(mistake.pixels), (letter) => letter.charCodeAt(0));
    Draw.put(canvas.getContext("2d"), {data, width, height, channels});
    return element("figure", {title: mistake.name}, canvas, element("div", {}, element("b", {}, mistake.class)),
      element("div", {}, "taken for ", element("b", {}, mistake.answer)), element("div", {}, `${show.share(mistake.probability)} sure`),
      element("div.soft", {}, mistake.name.split("/").at(-1)));
  }));
}

/** Lists mistakes as text: table rows with their misleading values, or photos that are not on this machine. */
const rows = ({mistakes, backbone}) => element("div.scroll", {}, element("table.left", {},
  element("tr", {}, [backbone ? "photo" : "row", "is", "taken for", "sure"].map((head) => element("th", {}, head))),
  mistakes.map((mistake) => {
    const values = Object.entries(mistake.values).map(([name, value]) => `${name} = ${value}`).join(", ");
    return element("tr", {}, element("td.name", {}, mistake.name, values ? element("div.soft", {}, `misled by ${values}`) : ""),
      element("td", {}, mistake.class), element("td", {}, mistake.answer), element("td", {}, show.share(mistake.probability)));
  })));
