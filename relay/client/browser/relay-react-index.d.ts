export * from "./relay-react-jobs.js";
export * from "./relay-react-live.js";
export * from "./relay-react-views.js";
