// How the page shows values: as text, formatted JSON, Kubernetes objects, or hex.

import { decode, raw } from "./encoding.mjs";
import { bytes } from "./format.mjs";

/** Larger values could freeze the browser. So they are not formatted, and only their start is shown as hex. */
const FORMATTED_MAX = 64 << 10;
export const VIEWS = { text: "text", json: "JSON", kubernetes: "Kubernetes", hex: "hex" };

/**
 * Returns a value (in base64) as text. Throws an error if the value does not have this format.
 * @param {string} value
 * @param {string} view A key of `VIEWS`.
 */
export function render(value, view) {
  if (view === "json") return JSON.stringify(JSON.parse(decode(value), keepDigits), null, 2);
  if (view === "kubernetes") return describeObject(raw(value));
  return view === "hex" ? hexDump(raw(value)) : decode(value);
}
/** JavaScript would round numbers with more than 15 digits. */
const keepDigits = (_, value, context) =>
  typeof value === "number" && "rawJSON" in JSON && typeof JSON.rawJSON === "function"
    ? JSON.rawJSON(context.source) : value;
/** @param {Uint8Array} data */
function isText(data) {
  // With `stream`, the text may end within a character.
  try { return !new TextDecoder("utf-8", { fatal: true }).decode(data, { stream: true }).includes("\0"); } catch { return false; }
}
/** @param {string} value */
export function bestView(value) {
  const data = raw(value);
  if (isKubernetes(value)) return "kubernetes";
  if (!isText(data)) return "hex";
  if (data.length > FORMATTED_MAX) return "text";
  try { return typeof JSON.parse(decode(value)) === "object" ? "json" : "text"; } catch { return "text"; }
}
/** Describes a value in one line. */
export function preview(value = "") {
  if (isKubernetes(value)) {
    try {
      const { kind, name, namespace } = readObject(raw(value));
      return `${kind} ${namespace ? `${namespace}/` : ""}${name}`;
    } catch { /* show the bytes */ }
  }
  const start = raw(value.slice(0, 640));
  return isText(start) ? decode(value.slice(0, 640)).slice(0, 120) : Array.from(start.slice(0, 40), hexByte).join(" ");
}
const hexByte = byte => byte.toString(16).padStart(2, "0");
/** @param {Uint8Array} all */
function hexDump(all) {
  const data = all.slice(0, FORMATTED_MAX);
  const lines = Array.from({ length: Math.ceil(data.length / 16) }, (_, line) => {
    const part = [...data.slice(line * 16, line * 16 + 16)];
    const text = part.map(byte => byte > 31 && byte < 127 ? String.fromCharCode(byte) : ".").join("");
    return `${(line * 16).toString(16).padStart(6, "0")}  ${part.map(hexByte).join(" ").padEnd(47)}  ${text}`;
  });
  if (all.length > data.length) lines.unshift(`The first ${bytes(data.length)} of ${bytes(all.length)}:`);
  return lines.join("\n");
}

// Kubernetes stores most objects in protobuf, after these bytes: `k8s\0`.
/** @param {string | undefined} value */
export const isKubernetes = value => atob((value ?? "").slice(0, 8)).startsWith("k8s\0");

/**
 * Reads the fields of a protobuf message: pairs of a field number and a value, which is a number or an array of bytes.
 * Throws an error if the data is not a message.
 * @param {Uint8Array} data
 */
function readFields(data) {
  const fields = [];
  let at = 0;
  const varint = () => {
    for (let value = 0n, shift = 0n; shift < 70n; shift += 7n) {
      const byte = data[at++];
      if (byte === undefined) break;
      value |= BigInt(byte & 127) << shift;
      if (byte < 128) return value;
    }
    throw new Error("the value is not valid protobuf");
  };
  while (at < data.length) {
    const key = Number(varint()), type = key & 7;
    if (key < 8) throw new Error("the value is not valid protobuf");
    if (type === 0) { fields.push([key >>> 3, BigInt.asIntN(64, varint())]); continue; }
    const length = { 1: 8, 2: type === 2 ? Number(varint()) : 0, 5: 4 }[type];
    if (length === undefined || at + length > data.length) throw new Error("the value is not valid protobuf");
    fields.push([key >>> 3, data.subarray(at, at += length)]);
  }
  return fields;
}
const utf8 = data => new TextDecoder("utf-8", { fatal: true }).decode(data);
const first = (fields, wanted) => fields.find(([field]) => field === wanted)?.[1];
const textOf = (fields, wanted) => { const data = first(fields, wanted); return data ? utf8(data) : ""; };
/** Reads a map from texts to texts. */
const mapOf = (fields, wanted) => Object.fromEntries(fields.filter(([field]) => field === wanted)
  .map(([, entry]) => readFields(entry)).map(entry => [textOf(entry, 1), textOf(entry, 2)]));

/**
 * Reads the type and the metadata of a Kubernetes object. `rest` contains its other fields.
 * @param {Uint8Array} value
 */
function readObject(value) {
  const envelope = readFields(value.subarray(4)), type = readFields(first(envelope, 1) ?? new Uint8Array());
  const object = readFields(first(envelope, 2) ?? new Uint8Array());
  const metadata = readFields(first(object, 1) ?? new Uint8Array());
  const created = first(metadata, 8) && first(readFields(first(metadata, 8)), 1);
  return {
    apiVersion: textOf(type, 1), kind: textOf(type, 2), name: textOf(metadata, 1), namespace: textOf(metadata, 3),
    uid: textOf(metadata, 5), created: created && new Date(Number(created) * 1000).toISOString(),
    labels: mapOf(metadata, 11), annotations: mapOf(metadata, 12), rest: object.filter(([field]) => field !== 1),
  };
}
function describeObject(value) {
  const { rest, apiVersion, kind, ...metadata } = readObject(value);
  const lines = [`apiVersion: ${apiVersion}`, `kind: ${kind}`, "metadata:"];
  for (const [name, content] of Object.entries(metadata)) {
    if (typeof content !== "object") { if (content) lines.push(`  ${name}: ${content}`); continue; }
    if (Object.keys(content).length) lines.push(`  ${name}:`);
    for (const [key, text] of Object.entries(content)) lines.push(`    ${key}: ${text.replaceAll("\n", "\n      ")}`);
  }
  if (rest.length) lines.push("", "# The other fields. Protobuf stores their numbers instead of names.", ...describeFields(rest, ""));
  return lines.join("\n");
}
/** Protobuf does not say whether bytes are a text, a message or something else, so show what fits. */
function describeFields(fields, indent) {
  return fields.flatMap(([field, value]) => {
    const line = `${indent}${field}:`;
    if (typeof value === "bigint") return `${line} ${value}`;
    const text = isText(value) ? new TextDecoder().decode(value) : "\0";
    if (!/[\0-\x1f]/.test(text)) return `${line} ${JSON.stringify(text)}`;
    try { return [line, ...describeFields(readFields(value), `${indent}  `)]; } catch { /* not a message */ }
    if (!/[\0-\x08\x0b\x0c\x0e-\x1f]/.test(text)) return `${line} ${JSON.stringify(text)}`;
    return `${line} ${Array.from(value.slice(0, 64), hexByte).join(" ")}${value.length > 64 ? " …" : ""}`;
  });
}
