// Tabs, addresses and updates.

import { showActors } from "./actors.mjs";
import { address } from "./address.mjs";
import { api, post, setLogin, storage, token } from "./api.mjs";
import { showBanner, showNoAnswer } from "./banner.mjs";
import { ask } from "./dialog.mjs";
import { $, findAll, pause, redraw } from "./dom.mjs";
import { addPoint, loadChanges } from "./effect.mjs";
import { showHistory } from "./history.mjs";
import { forgetSearch, showKeys } from "./keys.mjs";
import { loadLimits } from "./limits.mjs";
import { showChanges, showLeases, showSpace } from "./lists.mjs";
import { showLoad } from "./load.mjs";
import { currentAddress } from "./navigation.mjs";
import { showOverview } from "./overview.mjs";
import { loadSlowLog } from "./stages.mjs";
import { state } from "./state.mjs";

const loadActors = () => Promise.all([loadChanges(), loadSlowLog()]);
/** For each tab, the function that shows an address. `refresh` fills the tabs that have none. */
const TABS = {
  overview: showHistory, actors: loadActors, load: null, keys: showKeys, changes: showChanges, leases: showLeases, space: showSpace,
};
/** The last address of each tab, so that a click on the tab shows the same as before. */
const lastAddress = {};

function showAddress() {
  const { tab, values } = currentAddress(), current = Object.hasOwn(TABS, tab) ? tab : "overview";
  for (const other of Object.keys(TABS)) {
    $(other).hidden = other !== current;
    $(`tab-${other}`).setAttribute("aria-selected", String(other === current));
    $(`tab-${other}`).tabIndex = other === current ? 0 : -1;
  }
  lastAddress[current] = location.hash || address(current);
  TABS[current]?.(values);
  if (answers) showState();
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

/** Shows the tabs and buttons that the server and the user's permissions allow. */
function showAccess({ shows_keys, needs_login, may_change }) {
  for (const tab of ["keys", "changes", "leases", "space"]) $(`tab-${tab}`).hidden = !shows_keys;
  $("login").hidden = !needs_login || may_change || token !== null;
  $("logout").hidden = !needs_login || token === null;
  $("logout").textContent = `Log out ${storage.user ?? ""}`;
}
function logIn() {
  ask("Log in", "Log in to browse keys and make changes.",
    [{ name: "name", label: "User", value: storage.user || "root" }, { name: "password", label: "Password", value: "", type: "password" }], "Log in",
    async user => { setLogin((await post("/v3/auth/authenticate", user)).token, user.name); forgetSearch(); showAddress(); });
}
$("login").onclick = $("login-again").onclick = logIn;
$("logout").onclick = () => { setLogin(null); location.reload(); };

/** The views that show `state`. */
const VIEWS = { overview: showOverview, actors: showActors, load: showLoad };
function showState() {
  const { own } = state, name = own.member.name || own.member.id, { role } = own.members.find(member => member.is_self) ?? {};
  const title = `${name}, ${!role ? "starting" : own.members.some(member => member.role === "leader") ? role : "no leader"}`;
  document.title = `actd: ${title}`;
  $("who").textContent = title;
  showAccess(own); showBanner();
  for (const [tab, show] of Object.entries(VIEWS)) if (!$(tab).hidden) show();
}
const byName = (a, b) => a.name.localeCompare(b.name, "en", { numeric: true });
const problemIds = own => own?.problems.map(problem => problem.id).join();

/** Whether the last request for `/actors` has succeeded. */
let answers = false;
async function refresh() {
  const before = state.own;
  try {
    state.own = await api("/actors", { signal: AbortSignal.timeout(3000) });
  } catch (e) {
    answers = false;
    return redraw(() => showNoAnswer(e));
  }
  answers = true;
  state.own.members.sort(byName);
  if (!$("actors").hidden) loadLimits();
  if (problemIds(before) !== problemIds(state.own) && !$("overview").hidden) showHistory();
  await redraw(showState);
}
/** This is separate from `refresh`, because the server waits a second for a member that does not answer. */
async function refreshMembers() {
  const answer = await api("/cluster", { signal: AbortSignal.timeout(5000) }).catch(() => null);
  if (!answer) return;
  state.members = answer.members.sort(byName);
  addPoint(state.members);
  await redraw(() => answers && showState());
}
/** Calls `update` again and again while the page is visible. */
async function repeat(update, milliseconds) {
  for (;;) {
    await pause(milliseconds);
    if (!document.hidden) await update().catch(reportError);
  }
}
repeat(refresh, 1000);
repeat(refreshMembers, 1000);
repeat(async () => $("overview").hidden || showHistory(), 5000);
repeat(async () => $("actors").hidden || loadActors(), 3000);
document.addEventListener("visibilitychange", () => document.hidden || (refresh(), refreshMembers()));
showAddress();
refreshMembers();
