import { connect } from "/relay.js";
import { cancelJob, followJob } from "/relay-jobs.js";

const form = document.querySelector("form");
const bar = form.querySelector("progress");
const link = form.querySelector("a");
const showError = (error) => (form.state.value = error.message);
const client = await connect();

async function follow(handle) {
  sessionStorage.handle = handle; // A reload goes on from here.
  for await (const { state, progress, result, ended } of followJob(client, handle)) {
    form.state.value = state;
    bar.value = state === "done" ? 100 : (progress?.percent ?? 0);
    form.begin.disabled = !ended;
    form.cancel.disabled = ended;
    link.hidden = !result;
    if (result) link.href = `data:text/csv,${encodeURIComponent(result.csv)}`;
  }
}

form.onsubmit = (event) => {
  event.preventDefault();
  const range = { first: form.first.valueAsNumber, last: form.last.valueAsNumber };
  client.call("export.begin", range).then(follow).catch(showError);
};
form.cancel.onclick = () => cancelJob(client, sessionStorage.handle).catch(showError);

form.begin.disabled = false;
if (sessionStorage.handle) follow(sessionStorage.handle).catch(showError);
