/** Writes a request to the HTTP API as code that the user can copy and run. */

import { API_URL, temporaryKey, who } from "./api.js";
import { h } from "./dom.js";

/** The caller who has signed in with the link from the terminal. Such a node may have no keys, and no file to add one to. */
const TERMINAL = "the start-up link";

/** Quote text for a POSIX shell. @param {string} text */
const shell = (text) => `'${text.replaceAll("'", "'\\''")}'`;
const quote = JSON.stringify;

/**
 * The lines of a request in each language. Without a `key`, the code reads it from the environment.
 * @type {Record<string, (url: string, body: string, key: string, streams: boolean) => string[]>}
 */
export const LANGUAGES = {
  curl: (url, body, key, streams) => [
    `curl ${streams ? "-N " : ""}-H "Authorization: Bearer ${key || "$RELAY_API_KEY"}" \\`,
    '     -H "Content-Type: application/json" \\',
    `     -d ${shell(body)} \\`,
    `     ${shell(url)}`,
  ],
  Python: (url, body, key, streams) => [
    ...(key ? [] : ["import os"]),
    "from urllib.request import Request, urlopen",
    "",
    `key = ${key ? quote(key) : 'os.environ["RELAY_API_KEY"]'}`,
    "request = Request(",
    `    ${quote(url)},`,
    `    data=${quote(body)}.encode(),`,
    '    headers={"Authorization": f"Bearer {key}", "Content-Type": "application/json"},',
    ")",
    "with urlopen(request) as answer:",
    streams ? '    for line in answer:\n        print(line.decode(), end="", flush=True)' : "    print(answer.read().decode())",
  ],
  JavaScript: (url, body, key, streams) => [
    `const key = ${key ? quote(key) : "process.env.RELAY_API_KEY"};`,
    `const answer = await fetch(${quote(url)}, {`,
    '  method: "POST",',
    '  headers: { Authorization: "Bearer " + key, "Content-Type": "application/json" },',
    `  body: ${quote(body)},`,
    "});",
    streams ? "for await (const chunk of answer.body) process.stdout.write(chunk);" : "console.log(answer.status, await answer.text());",
  ],
};

/** @param {string} language @param {string} operation @param {string} body the request as JSON */
export function writeSample(language, operation, body) {
  const key = who() === TERMINAL ? temporaryKey() : "";
  return LANGUAGES[language](API_URL + operation, body, key, operation === "channel.follow").join("\n");
}

/** Say where the key of a sample comes from. @param {string} role @param {string} realm those that the key needs */
export function explainKey(role, realm) {
  if (who() === TERMINAL) return ["The code contains the key of your sign-in, which works until you sign out."];
  const command = `relay key api NAME --role ${role} --realm=${shell(realm)} --add-to FILE`;
  return ["Set RELAY_API_KEY to a key from ", h("code", {}, command), ", and reload the node."];
}
