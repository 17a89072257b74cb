// Tabs, addresses and updates.

import { address } from "./address.mjs";
import { api, post, setLogin, storage, token } from "./api.mjs";
import { ask } from "./dialog.mjs";
import { $, el, findAll, pause, redraw } from "./dom.mjs";
import { charts, loadHistory } from "./history.mjs";
import { forgetSearch, showKeys } from "./keys.mjs";
import { showChanges, showLeases, showSpace } from "./lists.mjs";
import { currentAddress } from "./navigation.mjs";
import { announce, latest, showCluster, showOverview } from "./overview.mjs";

const TABS = { overview: () => { loadHistory(); showCluster(); }, keys: showKeys, changes: showChanges, leases: showLeases, space: showSpace };
/** The last address of each tab, so that a click on the tab shows the same as before. */
const lastAddress = {};

function showAddress() {
  const { tab, values } = currentAddress(), current = tab in TABS ? tab : "overview";
  for (const other of Object.keys(TABS)) {
    $(other).hidden = other !== current;
    $(`tab-${other}`).setAttribute("aria-selected", String(other === current));
    $(`tab-${other}`).tabIndex = other === current ? 0 : -1;
  }
  lastAddress[current] = location.hash || address(current);
  TABS[current](values);
  refresh();
}
addEventListener("hashchange", showAddress);
addEventListener("refresh", refresh);
for (const tab of Object.keys(TABS)) $(`tab-${tab}`).onclick = () => {
  if ($(tab).hidden) location.hash = lastAddress[tab] ?? address(tab);
};
findAll(document, "[role=tablist]")[0].onkeydown = event => {
  const tabs = findAll(document, "[role=tab]:not([hidden])"), at = tabs.findIndex(tab => tab === event.target);
  const next = { ArrowRight: tabs[at + 1] ?? tabs[0], ArrowLeft: tabs.at(at - 1), Home: tabs[0], End: tabs.at(-1) }[event.key];
  if (!next) return;
  event.preventDefault();
  next.focus(); next.click();
};

/** Whether the server has `/du`, or `null` if this is not known yet. */
let hasSpace = null;
/** Shows the tabs and buttons that the server and the user's permissions allow. */
function showAccess({ shows_keys, needs_login, may_change }) {
  for (const tab of ["keys", "changes", "leases"]) $(`tab-${tab}`).hidden = !shows_keys;
  $("tab-space").hidden = !shows_keys || !hasSpace;
  $("login").hidden = !needs_login || may_change || token !== null;
  $("logout").hidden = !needs_login || token === null;
  $("logout").textContent = `Log out ${storage.user ?? ""}`;
  if (shows_keys && hasSpace === null) {
    hasSpace = false;
    // No key begins with these bytes, so this is cheap.
    api("/du?prefix=%FF%FF%FF").then(() => true, e => e.status !== 404).then(found => { hasSpace = found; showAccess(latest); });
  }
}
function logIn() {
  ask("Log in", "Changes and keys need a user.",
    [{ name: "name", label: "User", value: storage.user || "root" }, { name: "password", label: "Password", value: "", type: "password" }], "Log in",
    async user => { setLogin((await post("/v3/auth/authenticate", user)).token, user.name); forgetSearch(); showAddress(); });
}
$("login").onclick = $("login-again").onclick = logIn;
$("logout").onclick = () => { setLogin(null); location.reload(); };

async function refresh() {
  try {
    const all = await api("/actors", { signal: AbortSignal.timeout(5000) });
    await redraw(() => { showAccess(all); showOverview(all); });
  } catch (e) {
    $("status").className = "card status critical";
    $("status").replaceChildren(el("div", {}, `No answer from the server: ${e.message}`));
    announce("error", "No answer from the server");
  }
}
/** Calls `update` again and again while the tab Overview is visible. */
async function repeat(update, interval) {
  for (;;) {
    await pause(interval());
    if (!document.hidden && !$("overview").hidden) await update();
  }
}
repeat(refresh, () => 1000);
repeat(showCluster, () => 3000);
repeat(loadHistory, () => Math.min(60, charts.data?.interval_seconds ?? 5) * 1000);
document.addEventListener("visibilitychange", () => document.hidden || refresh());
showAddress();
