"use strict";
// Fills in the page's URL, quoted and escaped, because a user may paste a crafted link into a shell.
const address = new URL(location.href), key = address.searchParams.get("key");
address.hash = address.search = "";
if (key) address.searchParams.set("key", key);
const command = document.querySelector(".command code"), copy = document.querySelector(".command button");
command.textContent = `gossip volunteer '${address.href.replaceAll("'", "%27")}'`;
copy.hidden = !navigator.clipboard;
copy.addEventListener("click", async () => {
  await navigator.clipboard.writeText(command.textContent);
  copy.textContent = "Copied";
});
