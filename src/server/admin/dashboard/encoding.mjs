// Keys and ranges of keys. Keys and values are byte strings: each character is one byte. The JSON gateway encodes them
// as base64.

/** @param {string} text */
export const encode = text => btoa(Array.from(new TextEncoder().encode(text), byte => String.fromCharCode(byte)).join(""));
/** @param {string | undefined} base64 */
export const raw = base64 => Uint8Array.from(atob(base64 ?? ""), char => char.charCodeAt(0));
/** @param {string | undefined} base64 */
export const decode = base64 => new TextDecoder("utf-8", { ignoreBOM: true }).decode(raw(base64));
/**
 * Returns a key as text. If it is not valid text, escapes all bytes that are not visible ASCII characters.
 * @param {string} binary
 */
export function shownName(binary) {
  const text = decode(btoa(binary));
  if (!/[\0-\x1f\x7f\ufffd]/.test(text)) return text;
  return binary.replace(/[^\x20-\x7e]/g, char => `\\x${char.charCodeAt(0).toString(16).padStart(2, "0")}`);
}
/**
 * The first key after all keys with this prefix.
 * @param {string} binary
 */
export function prefixEnd(binary) {
  let end = binary.length;
  while (end > 0 && binary.charCodeAt(end - 1) === 255) end--;
  return end ? binary.slice(0, end - 1) + String.fromCharCode(binary.charCodeAt(end - 1) + 1) : "\0";
}
/**
 * The fields of a request for all keys with this prefix.
 * @param {string} prefix
 */
export const keysBelow = (prefix, from = prefix || "\0") => ({ key: btoa(from), range_end: btoa(prefixEnd(prefix)) });

/**
 * Returns the folder directly below `prefix` that contains the key, or `null`.
 * @param {string} key
 * @param {string} prefix
 */
export function folderOf(key, prefix) {
  const slash = key.indexOf("/", prefix.length + (key[prefix.length] === "/" ? 1 : 0));
  return slash < 0 ? null : key.slice(0, slash + 1);
}
