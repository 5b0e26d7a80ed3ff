"use strict";
// What a run's newest model gets wrong on held-out samples: the classes it confuses, and its surest mistakes.

/** Asks for them as long as the page is open: a run under way has a newer model now and then. */
function mistakes(id) {
  const place = element("section");
  let timer, isOver = false;
  async function load() {
    let wait = 30;
    try {
      const found = document.hidden ? null : await ask(`api/mistakes?${query({id})}`);
      if (found && !isOver) draw(found);
      if (found?.is_working) wait = 1;
    } catch { /* the page says already that the board does not answer */ }
    if (!isOver) timer = setTimeout(load, 1000 * wait);
  }
  function draw(found) {
    const said = found.said || (found.mistakes ? "" : found.is_working ? "The model is tried on the held-out samples …" : "");
    refresh(place, said || found.mistakes ? element("h2", {}, "What it gets wrong") : "", said ? element("p.soft", {role: "status"}, said) : "",
      found.mistakes ? wrong(found) : "");
  }
  load();
  return {place, close: () => { isOver = true; clearTimeout(timer); }};
}

function wrong(found) {
  const count = found.samples.toLocaleString("en"), when = found.step === null ? "" : `, after ${found.step.toLocaleString("en")} steps`;
  const summary = element("p.soft", {}, `${show.share(found.accuracy)} of ${count} held-out samples are right${when}.`, ofAll(found.of_all || [], found.accuracy_note));
  if (!found.mistakes.length) return [summary];
  return [summary, element("div.wrong", {},
    element("div", {}, element("h3", {}, "Confused classes"), element("div.scroll", {}, found.confusion ? confusion(found) : pairs(found))),
    element("div", {}, element("h3", {}, "Surest mistakes"), found.no_pictures ? element("p.soft", {}, found.no_pictures) : "",
      found.is_of_table || found.no_pictures ? rows(found) : pictures(found)))];
}

/** Where the samples above are only this member's: what all members have counted. */
function ofAll(counts, note) {
  if (!counts.length) return "";
  const sum = (column) => counts.reduce((total, row) => total + row[column], 0);
  const classes = counts.slice(0, 12).map(([name, right, samples]) => `${name} ${show.share(right / samples)}`).join(", ");
  return ` These are this member's own. Over the members' ${sum(2).toLocaleString("en")}: ${show.share(sum(1) / sum(2))} (${classes}${counts.length > 12 ? " …" : ""})${note ? `; ${note}` : ""}.`;
}

/** A row for each true class, a column for each answer. The more of a class go there, the stronger the colour. */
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

const pairs = (found) => element("table.pairs.left", {}, found.pairs.map(([label, answer, count, total]) => element("tr", {},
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

/** Of a table, each with the values that mislead the model; or of photos that are not on this machine. */
const rows = ({mistakes, backbone}) => element("div.scroll", {}, element("table.left", {},
  element("tr", {}, [backbone ? "photo" : "row", "is", "taken for", "sure"].map((head) => element("th", {}, head))),
  mistakes.map((mistake) => {
    const values = Object.entries(mistake.values).map(([name, value]) => `${name} = ${value}`).join(", ");
    return element("tr", {}, element("td.name", {}, mistake.name, values ? element("div.soft", {}, `misled by ${values}`) : ""),
      element("td", {}, mistake.class), element("td", {}, mistake.answer), element("td", {}, show.share(mistake.probability)));
  })));
