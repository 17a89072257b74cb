// The stages of requests: their colors, their legend, and the slow log.

import { api } from "./api.mjs";
import { $, el, setContent, setTable } from "./dom.mjs";
import { bytes, clock, seconds } from "./format.mjs";

/** In the order in which a request passes them. */
export const STAGE_COLORS = {
  socket: "#5b7c99", client: "#b5bd4f", handler: "#a98467", budget: "#c9b8e8", gate: "#8892a0", raft: "#7c5cd6", wal: "#d9822b",
  replicate: "#2d8fd5", apply: "#2e9e6b", read: "#3bb8b0", hub: "#e0b025", tls: "#8a5a9e", respond: "#c2587a", frozen: "#d43d3d",
};
/** The slow log names the stages with at least this share of a request's time. */
const NAMED_SHARE = .1;

const colorOf = stage => `background:${STAGE_COLORS[stage] ?? "var(--soft)"}`;
export const legendItem = (stage, text) => el("span", { class: "number" }, el("i", { style: colorOf(stage) }), text);

/** The answer of `/slowlog`, or `null` if there is none. */
let log = null;

export async function loadSlowLog() {
  // The banner says if the server does not answer.
  log = await api("/slowlog", { signal: AbortSignal.timeout(5000) }).catch(() => log);
}

function stageBar({ stages, seconds: total, waited_for }) {
  const describe = ({ stage, seconds: time }) => `${stage} ${seconds(time)}${stage === "replicate" && waited_for ? `, waiting for ${waited_for}` : ""}`;
  const named = stages.filter(stage => stage.seconds >= NAMED_SHARE * total).sort((a, b) => b.seconds - a.seconds);
  return [
    el("div", { class: "stages", role: "img", "aria-label": stages.map(describe).join(", ") },
      stages.map(stage => el("i", { style: `flex:${stage.seconds / total} 0 0;${colorOf(stage.stage)}`, title: describe(stage) }))),
    el("div", { class: "legend soft" }, named.map(stage => legendItem(stage.stage, describe(stage)))),
  ];
}

export function showSlowLog() {
  const { requests = [], missing_members = [] } = log ?? {};
  const columns = [["Took", "number"], ["When", "number"], ["Member", ""], ["Owner", ""], ["Request", "full"], ["In, out", "number"], ["Outcome", ""], ["Stages", "full wide"]];
  setTable($("slow-log"), columns, requests.map(request => [
    el("b", {}, seconds(request.seconds)), clock(request.time_ms / 1000), request.member, request.owner,
    [request.method, request.key != null && [" ", el("span", { class: "mono" }, request.key)]],
    request.request_bytes || request.response_bytes ? `${bytes(request.request_bytes)}, ${bytes(request.response_bytes)}` : "",
    request.outcome, stageBar(request),
  ]));
  setContent($("slow-log-note"), log && !requests.length && "No request has taken more than 25 ms. ",
    missing_members.map(({ name, reason }) => `Cannot query ${name}: ${reason}. `));
}
