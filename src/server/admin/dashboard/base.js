"use strict";
// Helpers for all tabs: elements, numbers as text, calls to the server, the login, dialogs.

const $ = id => document.getElementById(id);

/** Creates an element. Strings are added as text and never parsed as HTML. */
function el(tag, attributes = {}, ...children) {
  return fill(document.createElement(tag), attributes, children);
}
/** Like `el`, for SVG. */
function svg(tag, attributes = {}, ...children) {
  return fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
}
function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (value !== false && value != null) element.setAttribute(name, value === true ? "" : value);
  }
  const present = children.flat(Infinity).filter(child => child != null && child !== false);
  element.append(...present.map(child => child instanceof Node ? child : String(child)));
  return element;
}
/** Replaces the content of an element. Leaves out `null` and `false`, like `el`. */
function setContent(element, ...children) {
  element.replaceChildren();
  return fill(element, {}, children);
}

const number = n =>
  n == null ? "–" : n >= 100 || n < .05 || Number.isInteger(n) ? Math.round(n).toLocaleString("en") : n.toFixed(1);
const seconds = s => s == null ? "–" : s >= 100 ? duration(s) : s >= 1 ? `${+s.toPrecision(2)} s`
  : s >= 1e-3 ? `${+(s * 1e3).toPrecision(2)} ms` : `${Math.round(s * 1e6)} µs`;
const UNITS = ["B", "KiB", "MiB", "GiB", "TiB"];
function bytes(n) {
  if (n == null) return "–";
  const sign = n < 0 ? "−" : "";
  let unit = 0;
  for (n = Math.abs(n); n >= 1024 && unit < 4; n /= 1024) unit++;
  return `${sign}${n < 100 && !Number.isInteger(n) ? n.toFixed(1) : Math.round(n)} ${UNITS[unit]}`;
}
/** A time span in words: `12 minutes`. */
function duration(s) {
  const [unit, length] = [["day", 86400], ["hour", 3600], ["minute", 60]].find(([, length]) => s >= 2 * length)
    ?? ["second", 1];
  const count = Math.max(0, Math.floor(s / length));
  return `${count} ${unit}${count === 1 ? "" : "s"}`;
}
const plural = (count, word) => `${number(count)} ${word}${count === 1 ? "" : "s"}`;

// Keys and values are byte strings: each character is one byte. The JSON gateway encodes them as base64.
const encode = text => btoa(Array.from(new TextEncoder().encode(text), byte => String.fromCharCode(byte)).join(""));
const raw = base64 => Uint8Array.from(atob(base64 ?? ""), char => char.charCodeAt(0));
const decode = base64 => new TextDecoder("utf-8", { ignoreBOM: true }).decode(raw(base64));
/** Returns a key as text. If it is not valid text, escapes all bytes that are not visible ASCII characters. */
function shownName(binary) {
  const text = decode(btoa(binary));
  if (!/[\0-\x1f\x7f\ufffd]/.test(text)) return text;
  return binary.replace(/[^\x20-\x7e]/g, char => `\\x${char.charCodeAt(0).toString(16).padStart(2, "0")}`);
}
/** The first key after all keys with this prefix. */
function prefixEnd(binary) {
  let end = binary.length;
  while (end > 0 && binary.charCodeAt(end - 1) === 255) end--;
  return end ? binary.slice(0, end - 1) + String.fromCharCode(binary.charCodeAt(end - 1) + 1) : "\0";
}
/** The fields of a request for all keys with this prefix. */
const keysBelow = (prefix, from = prefix || "\0") => ({ key: btoa(from), range_end: btoa(prefixEnd(prefix)) });

// The login survives a reload of the page, and ends with the browser tab. Some browsers forbid the storage.
const storage = (() => { try { return sessionStorage; } catch { return {}; } })();
let token = storage.token || null;
/** How far the clock of this computer is behind the server's, in milliseconds. */
let clockOffset = 0;

function setLogin(newToken, user = "") {
  token = newToken;
  storage.token = newToken ?? "";
  storage.user = user;
  if (newToken) $("expired").hidden = true;
}
const authorization = () => token ? { Authorization: token } : {};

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
  return Object.assign(new Error(message.includes("user name is empty") ? "Log in first." : message), { status });
}
async function api(path, options = {}) {
  const response = await fetch(path, { ...options, headers: authorization() });
  const text = await response.text();
  if (!response.ok) throw responseError(response.status, text);
  clockOffset = (Date.parse(response.headers.get("date")) || Date.now()) - Date.now();
  return JSON.parse(text);
}
const post = (path, body, options) => api(path, { method: "POST", body: JSON.stringify(body), ...options });
// Reads return what this member has, so they work without a quorum, too.
const range = (request, options) => post("/v3/kv/range", { serializable: true, ...request }, options);

const pause = milliseconds => new Promise(resolve => setTimeout(resolve, milliseconds));

// Browsers open only six connections to a server for all their tabs. So a hidden page ends its watches.
let whileVisible = new AbortController();
document.addEventListener("visibilitychange", () => {
  if (document.hidden) whileVisible.abort(); else whileVisible = new AbortController();
});
/** Starts a watch, and calls `receive` with each response until the watch ends or the page is hidden. */
async function watchKeys(create_request, signal, receive) {
  while (document.hidden && !signal.aborted) await pause(500);
  const { signal: visible } = whileVisible;
  try { await readWatch(create_request, AbortSignal.any([signal, visible]), receive); }
  catch (e) { if (signal.aborted || !visible.aborted) throw e; }
}
async function readWatch(create_request, signal, receive) {
  const body = JSON.stringify({ create_request });
  const response = await fetch("/v3/watch", { method: "POST", signal, headers: authorization(), body });
  if (!response.ok) throw responseError(response.status, await response.text());
  const reader = response.body.getReader(), decoder = new TextDecoder();
  for (let rest = ""; ;) {
    const { done, value } = await reader.read();
    if (done) return;
    const lines = (rest + decoder.decode(value, { stream: true })).split("\n");
    rest = lines.pop();
    for (const line of lines.filter(Boolean)) {
      const { result, error } = JSON.parse(line);
      if (error) throw responseError(0, line);
      await receive(result);
      if (result.canceled) return;
    }
  }
}

/**
 * Opens a dialog with input fields. `submit` receives their values. If `submit` fails, the dialog stays open. `extra`
 * contains further buttons.
 */
function ask(title, text, fields, action, submit, extra = []) {
  const error = el("p", { class: "error", role: "alert" });
  const run = async work => {
    error.textContent = "";
    try {
      // A button can open the next dialog, which replaces this one.
      await work();
      if (form.isConnected) $("dialog").close();
      refresh();
    } catch (e) { error.textContent = e.message; }
  };
  const inputs = fields.map(({ name, label, value, type, hint }) =>
    [name, label, el("input", { name, value, type: type ?? "text", autocomplete: "off" }), hint]);
  const values = () => Object.fromEntries(inputs.map(([name, , input]) => [name, input.value]));
  const form = el("form", { onsubmit: event => { event.preventDefault(); run(() => submit(values())); } },
    el("h3", { id: "dialog-title" }, title),
    [text].flat().map(paragraph => el("p", { class: "soft" }, paragraph)),
    inputs.map(([, label, input, hint]) => el("label", {}, el("span", {}, label, hint && el("small", {}, hint)), input)),
    error,
    el("div", { class: "actions" },
      extra.map(([label, work]) => el("button", { type: "button", class: "button", onclick: () => run(work) }, label)),
      el("button", { type: "button", class: "button cancel", onclick: () => $("dialog").close() }, "Cancel"),
      el("button", { class: "button main" }, action)));
  $("dialog").replaceChildren(form);
  if (!$("dialog").open) $("dialog").showModal();
  // The Enter key must not confirm a question by accident.
  form.querySelector("input, .cancel").focus();
}

/** A link to another view of this page. `values` are byte strings. */
const link = (tab, values, text, attributes = {}) => el("a", { href: address(tab, values), ...attributes }, text);
const escapeBytes = binary => String(binary).replace(/[^\w/.~:@-]/g, char =>
  `%${char.charCodeAt(0).toString(16).padStart(2, "0")}`);
/** The slash keeps the browser from scrolling to the element whose id is the name of the tab. */
function address(tab, values = {}) {
  const query = Object.entries(values).filter(([, value]) => value != null);
  return `#/${tab}${query.length ? "?" : ""}${query.map(([name, value]) => `${name}=${escapeBytes(value)}`).join("&")}`;
}
/** The opposite of `address`, for the current address. */
function currentAddress() {
  const [, tab, query = ""] = location.hash.match(/^#\/([^?]*)\??(.*)$/s) ?? [null, ""];
  const unescape = text => text.replace(/%([0-9a-f]{2})/gi, (_, hex) => String.fromCharCode(parseInt(hex, 16)));
  const pairs = query.split("&").filter(Boolean).map(pair => pair.split(/=(.*)/s));
  return { tab, values: Object.fromEntries(pairs.map(([name, value = ""]) => [name, unescape(value)])) };
}
