"use strict";
// The jobs of the queue.

async function queueView(view) {
  const place = element("div.scroll"), message = element("p.bad", {role: "status"});
  view.replaceChildren(element("h1", {}, "Queue"), element("p.soft", {}, "gossip queue add -- COMMAND adds a job."), message, place);
  const change = async (job, body) => {
    try {
      message.textContent = "";
      draw(await ask("api/job", {id: job.id, ...body}));
    } catch (error) { message.textContent = error.message; }
  };
  function draw({jobs}) {
    refresh(place, jobs.length ? element("table.left", {},
      element("tr", {}, ["", "state", "command", "began", "took", "wants", ""].map((head) => element(["began", "wants"].includes(head) ? "th.wide" : "th", {}, head))),
      jobs.slice(0, 300).map((job) => {
        const isOver = !["waiting", "claimed", "running"].includes(job.state);
        const wants = [`${job.cores} core${job.cores === 1 ? "" : "s"}`, job.memory ? show.bytes(job.memory) : "", job.gpus ? `${job.gpus} card${job.gpus === 1 ? "" : "s"}` : "", job.place, job.after.length ? `after ${job.after.join(", ")}` : "", job.priority ? `priority ${job.priority}` : ""];
        return element("tr", {}, element("td", {}, job.id), element("td", {}, state(job.state)),
          element("td.name", {}, job.view ? element("a", {href: `#/run?${query({id: job.view})}`}, job.command) : job.command, job.why ? element("p.soft", {}, job.why) : ""),
          element("td.wide", {}, show.date(job.began)), element("td", {}, job.began ? show.time((job.ended || Date.now() / 1000) - job.began) : "–"),
          element("td.name.wide", {}, wants.filter(Boolean).join(", ")),
          element("td", {}, isOver ? element("button", {name: `again ${job.id}`, onclick: () => change(job, {do: "again"})}, "Again")
            : [element("button", {name: `cancel ${job.id}`, onclick: () => (job.state === "waiting" || confirm("End this job? What it has not saved is lost.")) && change(job, {do: "cancel"})}, "Cancel"), " ", job.state === "waiting" ? element("button", {name: `sooner ${job.id}`, onclick: () => change(job, {do: "priority", value: job.priority + 1})}, "Sooner") : ""]));
      })) : element("p.soft", {}, "Nothing was queued yet."));
  }
  const load = async () => draw(await ask("api/queue"));
  await load();
  return {every: 2, load: () => document.hidden ? null : load()};
}
