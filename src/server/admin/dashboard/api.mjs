// Calls to the server, and the login.

import { $, pause } from "./dom.mjs";

/**
 * The JSON gateway sends bytes as base64 and 64-bit numbers as strings. It leaves out empty fields.
 * @typedef {{ key: string, value?: string, version: string, create_revision: string, mod_revision: string, lease?: string }} KeyValue
 * @typedef {{ header: { revision: string }, kvs?: KeyValue[], more?: boolean, count?: string }} RangeResponse
 */

// The login survives a reload of the page, and ends with the browser tab. Some browsers forbid the storage.
/** @type {{ token?: string, user?: string } | Storage} */
export const storage = (() => { try { return sessionStorage; } catch { return {}; } })();
/** @type {string | null} */
export let token = storage.token || null;
/** How far the clock of this computer is behind the server's, in milliseconds. */
let clockOffset = 0;
/** The time on the server's clock, in milliseconds since 1970. */
export const serverTime = () => Date.now() + clockOffset;

/** @param {string | null} newToken */
export function setLogin(newToken, user = "") {
  token = newToken;
  storage.token = newToken ?? "";
  storage.user = user;
  if (newToken) $("expired").hidden = true;
}
/** @returns {Record<string, string>} */
const authorization = () => token ? { Authorization: token } : {};

/** Errors of etcd's gateway that do not say what to do. */
const EXPLANATIONS = {
  "user name is empty": "Log in first.",
  "CommonName of client sending a request against gateway": "You cannot browse keys or log in with this browser's certificate, because it has a "
    + "CommonName. As in etcd, the JSON gateway refuses such certificates while authentication is enabled. Use a certificate without a "
    + "CommonName, and then log in. The manual (certificates.md) shows how to create one.",
};
/** Creates an error from the body of a failed response. */
function responseError(status, text) {
  let answer = {};
  try { answer = JSON.parse(text); } catch { answer.error = text.trim(); }
  const nested = typeof answer.error === "object" ? answer.error : answer;
  // Code 16 means that the token is invalid.
  if ((nested.code ?? nested.grpc_code) === 16 && token) {
    setLogin(null);
    $("expired").hidden = false;
  }
  const message = nested.error ?? nested.message ?? `the server answered with status ${status}`;
  const [, explanation = message] = Object.entries(EXPLANATIONS).find(([text]) => message.includes(text)) ?? [];
  return Object.assign(new Error(explanation), { status });
}
/**
 * @param {string} path
 * @param {RequestInit} options
 */
export async function api(path, options = {}) {
  const response = await fetch(path, { ...options, headers: authorization() });
  const text = await response.text();
  if (!response.ok) throw responseError(response.status, text);
  // The header has whole seconds, so a small difference says nothing.
  const offset = (Date.parse(response.headers.get("date") ?? "") || Date.now()) + 500 - Date.now();
  clockOffset = Math.abs(offset) > 2000 ? offset : 0;
  return JSON.parse(text);
}
/** @type {(path: string, body: object, options?: RequestInit) => Promise<any>} */
export const post = (path, body, options) => api(path, { method: "POST", body: JSON.stringify(body), ...options });
/**
 * Reads return what this member has, so they work without a quorum, too.
 * @type {(request: object, options?: RequestInit) => Promise<RangeResponse>}
 */
export const range = (request, options) => post("/v3/kv/range", { serializable: true, ...request }, options);

// Browsers open only six connections to a server for all their tabs. So a hidden page ends its watches.
let whileVisible = new AbortController();
document.addEventListener("visibilitychange", () => {
  if (document.hidden) whileVisible.abort(); else whileVisible = new AbortController();
});
/**
 * Starts a watch, and calls `receive` with each response until the watch ends or the page is hidden.
 * @param {object} create_request
 * @param {AbortSignal} signal
 * @param {(response: any) => unknown} receive
 */
export async function watchKeys(create_request, signal, receive) {
  while (document.hidden && !signal.aborted) await pause(500);
  const { signal: visible } = whileVisible;
  try { await readWatch(create_request, AbortSignal.any([signal, visible]), receive); }
  catch (e) { if (signal.aborted || !visible.aborted) throw e; }
}
async function readWatch(create_request, signal, receive) {
  const body = JSON.stringify({ create_request });
  const response = await fetch("/v3/watch", { method: "POST", signal, headers: authorization(), body });
  if (!response.ok || !response.body) throw responseError(response.status, await response.text());
  const reader = response.body.getReader(), decoder = new TextDecoder();
  for (let rest = ""; ;) {
    const { done, value } = await reader.read();
    if (done) return;
    const lines = (rest + decoder.decode(value, { stream: true })).split("\n");
    rest = lines.pop() ?? "";
    for (const line of lines.filter(Boolean)) {
      const { result, error } = JSON.parse(line);
      if (error) throw responseError(0, line);
      await receive(result);
      if (result.canceled) return;
    }
  }
}
