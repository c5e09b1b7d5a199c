// Uploads a file with tus-js-client, aborts after the first chunk, and resumes with a new upload object.
// node tus_upload.mjs NODE_MODULES ENDPOINT TOKEN FILE TO [deferred]; prints the URL and the offsets that were confirmed.
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";

const [modules, endpoint, token, file, to, deferred] = process.argv.slice(2);
const { Upload } = createRequire(`${modules}/`)("tus-js-client");
const confirmed = [];
const options = {
  endpoint, chunkSize: 1_500_000, retryDelays: null, headers: { Authorization: `Bearer ${token}` },
  metadata: { filename: "größe.bin", filetype: "text/html", to }, uploadLengthDeferred: Boolean(deferred),
};
const run = (more) => new Promise((resolve, onError) => {
  const upload = new Upload(readFileSync(file), {
    ...options, ...more, onError, onSuccess: () => resolve(upload.url),
    onChunkComplete: (_, offset) => {
      confirmed.push(offset);
      if (!more.uploadUrl) upload.abort().then(() => resolve(upload.url));
    },
  });
  upload.start();
});
console.log(JSON.stringify({ url: await run({ uploadUrl: await run({}) }), confirmed }));
