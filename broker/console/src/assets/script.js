// Fetches the console's pages with the visitor's credentials, refreshes them, and calls the REST API for changes.
// All markup comes from the broker. Credentials stay in this tab's session storage; no cookie is set, so other sites cannot use them.

const REFRESH_MS = 2000;
const REFRESH_TIMEOUT_MS = 15000;
const LIVE_ROWS_MAX = 200;
const CREDENTIALS = "magnetar-authorization";
const SIGN_ON = "magnetar-sign-on";

const byId = (id) => document.getElementById(id);
// Aborts the previous page's requests on navigation.
let visit = new AbortController();
// Whether the notice reports a failed refresh. The next successful refresh removes only such a notice.
let isStale = false;

function showNotice(text) {
  byId("notice").textContent = text;
  isStale = false;
}

function call(url, options) {
  const authorization = sessionStorage.getItem(CREDENTIALS);
  return fetch(url, { ...options, headers: { "x-requested-with": "console", ...(authorization && { authorization }) } });
}

async function load(url, signal = visit.signal) {
  const response = await call(url, { signal });
  return new DOMParser().parseFromString(await response.text(), "text/html");
}

async function show(url, notice = "") {
  visit.abort();
  visit = new AbortController();
  byId("main").ariaBusy = "true";
  try {
    const page = await load(url);
    if (!page.getElementById("main")) throw new Error("the response is not a console page");
    if (new URL(url, location).href !== location.href) history.pushState(null, "", url);
    for (const id of ["main", "sections"]) byId(id).replaceWith(page.getElementById(id));
    document.title = page.title;
    byId("sign-out").hidden = !sessionStorage.getItem(CREDENTIALS);
    byId("main").focus({ preventScroll: true });
    scrollTo(0, 0);
    showNotice(notice);
  } catch (error) {
    if (error.name === "AbortError") return;
    byId("main").ariaBusy = null;
    showNotice(`${notice} Cannot reach the broker: ${error.message}`);
  }
}

// A section is not refreshed while it has keyboard focus or an open form, or while text is selected.
const isInUse = (part) => part.querySelector(":focus-visible, details[open]") || !getSelection().isCollapsed;

async function refresh() {
  // The page is being replaced, and its subject may have been deleted.
  if (byId("main").ariaBusy) return;
  const part = byId("live") ?? byId("fresh");
  if (!part || document.hidden || !byId("refresh").checked || isInUse(part)) return;
  const signal = AbortSignal.any([visit.signal, AbortSignal.timeout(REFRESH_TIMEOUT_MS)]);
  const page = await load(part.dataset.next ?? location.href, signal);
  const fresh = page.getElementById(part.id);
  if (!fresh) throw new Error(page.getElementById("reason")?.textContent ?? "reload the page");
  if (part.id === "live") {
    part.dataset.next = fresh.dataset.next;
    part.prepend(...fresh.children);
    while (part.children.length > LIVE_ROWS_MAX) part.lastElementChild.remove();
  } else if (!isInUse(part) && !part.isEqualNode(fresh)) {
    const scrolled = [...part.querySelectorAll(".scroll")].map((table) => table.scrollLeft);
    part.replaceWith(fresh);
    fresh.querySelectorAll(".scroll").forEach((table, at) => (table.scrollLeft = scrolled[at]));
  }
  if (isStale) showNotice("");
}

async function keepFresh() {
  await refresh().catch((error) => {
    if (error.name === "AbortError") return;
    showNotice(`This page is out of date: ${error.message}`);
    isStale = true;
  });
  setTimeout(keepFresh, REFRESH_MS);
}

async function change(form, body, next) {
  // A second click would publish twice.
  form.inert = true;
  showNotice("Sending…");
  try {
    const response = await call(form.action, { method: "POST", body: JSON.stringify(body) });
    const { reason, id, entries, left } = await response.json();
    if (!response.ok) return showNotice(reason);
    const stay = left ? ` ${left} were not replayed: their original topic is unknown or was deleted, or you may not publish to it.` : "";
    await show(next, id ? `Published as ${id}.` : `Replayed ${entries}.${stay}`);
  } catch (error) {
    showNotice(`No response (${error.message}). Check whether the operation succeeded before you retry.`);
  } finally {
    form.inert = false;
  }
}

// The message ids that stand for the two ends of a topic. They are text, because JavaScript would round them.
const ENDS = {
  earliest: '{"ledgerId":-1,"entryId":-1}',
  latest: '{"ledgerId":9223372036854775807,"entryId":9223372036854775807}',
};

// Each builder returns the parts of a call that the form's fields do not give directly. It throws if a field is invalid.
const builders = {
  topic({ namespace, name, partitions }, url) {
    const path = `${url}/${[...namespace.split("/"), name].map(encodeURIComponent).join("/")}`;
    const next = `/console/topic?${new URLSearchParams({ topic: `${namespace}/${name}`, in: namespace })}`;
    return partitions ? { url: `${path}/partitions`, body: `${partitions}`, next } : { url: path, next };
  },

  message({ key, properties, payload }) {
    const pair = (line) => /^([^=]+)=(.*)$/.exec(line)?.slice(1) ?? fail(`The property "${line}" must have the form NAME=VALUE.`);
    const pairs = properties.split("\n").filter((line) => line.trim()).map(pair);
    return { body: JSON.stringify({ messages: [{ payload, key: key || null, properties: Object.fromEntries(pairs) }] }) };
  },

  subscription: ({ position }) => ({ body: ENDS[position] }),

  position({ position, time }, url) {
    if (position !== "time") return { body: ENDS[position] };
    return { url: `${url}/${Date.parse(`${time}Z`) || fail("Enter the time to move to.")}` };
  },

  policy: (values) => ({ body: values["."] }),

  tenant(values) {
    const record = JSON.parse(values.record);
    const chosen = Object.keys(values).filter((name) => name.startsWith("cluster:") && values[name]);
    record.allowedClusters = chosen.map((name) => name.slice("cluster:".length));
    record.adminRoles = values.roles.split("\n").map((role) => role.trim()).filter((role) => role);
    return { body: JSON.stringify(chosen.length ? record : fail("Select at least one cluster.")) };
  },

  // The REST API replaces a role's permissions, so those that it has are sent too.
  grant(values, _, shown) {
    const added = ["produce", "consume"].filter((action) => values[action]);
    if (!added.length) fail("Select at least one permission.");
    const held = new Map(Object.entries(JSON.parse(shown))).get(values.role) ?? [];
    return { body: JSON.stringify([...new Set([...held, ...added])]) };
  },
};

function fail(reason) {
  throw new Error(reason);
}

// Returns a number in the unit of the REST API. broker/admin/src/console/amounts.rs renders such fields.
function amountOf(field) {
  if (field.value === "") return Number(field.dataset.empty);
  const amount = Number(field.value) * Number(field.closest(".amount").querySelector("select")?.value ?? 1);
  return Number.isSafeInteger(amount) ? amount : fail(`${field.labels[0].firstChild.textContent}: the number is too large.`);
}

function valueOf(field) {
  if ("empty" in field.dataset) return amountOf(field);
  if (field.type === "checkbox") return field.checked;
  if (field.type === "number") return field.value === "" ? null : Number(field.value);
  if (!("json" in field.dataset)) return field.value;
  try {
    const value = JSON.parse(field.value.trim() || "{}");
    if (value?.constructor === Object) return value;
  } catch {
    // The error below names the field.
  }
  fail(`${field.labels[0].firstChild.textContent}: enter an object in curly braces.`);
}

// Returns the JSON of a response. A job such as a backup sends one line each second, and its outcome in the last.
async function outcomeOf(response) {
  const lines = (await response.text()).trim().split("\n");
  try {
    return JSON.parse(lines.at(-1)) ?? {};
  } catch {
    return {};
  }
}

// Returns the reason why a request has not done what it should, which some responses give with the status of a success.
function failureOf(response, outcome) {
  if (!response.ok) return outcome.reason ?? `The broker responded with ${response.status}.`;
  if (outcome.routed === false) return "The message has reached no queue.";
  const isJob = response.headers.get("content-type") === "application/x-ndjson";
  if (isJob) return outcome.error ?? ("result" in outcome ? null : "The job has ended without a result.");
  return outcome.messagePublishResults?.[0].errorMsg;
}

const valuesOf = (form) => Object.fromEntries([...form.querySelectorAll("[name]")].map((field) => [field.name, valueOf(field)]));

// Returns the values that differ from those with which the form was rendered.
function editsOf(form) {
  const rendered = form.cloneNode(true);
  rendered.reset();
  const before = valuesOf(rendered);
  return Object.fromEntries(Object.entries(valuesOf(form)).filter(([name, value]) => value !== before[name]));
}

function propertiesOf(values) {
  const fields = Object.entries(values).filter(([name]) => name.startsWith("."));
  return Object.fromEntries(fields.map(([name, value]) => [name.slice(1), value]));
}

// Returns the JSON body of a form. The REST API replaces a whole value, so an editor applies its edits to the value that it has read.
function bodyOf(form, values) {
  if ("." in values) return JSON.stringify(values["."]);
  const properties = propertiesOf(values);
  if (!Object.keys(properties).length) return undefined;
  return JSON.stringify({ ...properties, ...JSON.parse(form.dataset.shown ?? "null"), ...propertiesOf(editsOf(form)) });
}

// Builds the REST call of a form. broker/admin/src/console/action.rs describes the names of its fields.
function callOf(form) {
  const values = valuesOf(form);
  const fill = (url) => url?.replace(/\{(\w+)\}/g, (_, name) => encodeURIComponent(values[name]));
  const url = fill(form.dataset.url);
  const body = bodyOf(form, values);
  const built = { url, body, next: fill(form.dataset.next) ?? location.href, ...builders[form.dataset.builder]?.(values, url, form.dataset.shown) };
  // The browser would resolve such a name, and call the path of something else.
  if (/\/(\.|%2e){1,2}(\/|\?|$)/i.test(built.url)) fail("A name that consists of dots cannot be used here; use the command line.");
  return built;
}

// Returns the text that the visitor must confirm, if the broker's plan has warnings or the form has a question of its own.
async function questionOf(form, { url, body }) {
  const response = await call(`/admin/plan${url}`, { method: form.dataset.method, body });
  const plan = await outcomeOf(response);
  // The change itself reports a refusal. After any other failure, it might be applied unchecked.
  const isUnplanned = response.status >= 500 || response.status === 429;
  const warnings = isUnplanned ? [`The change could not be planned: ${plan.reason ?? response.status}.`] : (plan.warnings ?? []);
  if (!warnings.length && !form.dataset.question) return null;
  return [...(plan.effects ?? []), ...warnings, form.dataset.question ?? "Apply the change?"].join("\n\n");
}

// Returns the reason not to send a form that replaces a value: somebody has changed it since the page was loaded.
async function conflictOf(form) {
  if (!("shown" in form.dataset)) return null;
  const page = await load(location.href);
  const fresh = [...page.forms].find(({ ariaLabel }) => ariaLabel === form.ariaLabel);
  if (!fresh) return page.getElementById("reason")?.textContent ?? "The present value cannot be read, so nothing was changed.";
  return fresh.dataset.shown === form.dataset.shown ? null : "The value has changed meanwhile, so nothing was saved. Reload the page.";
}

async function act(form) {
  let built;
  try {
    // Empty fields would turn a policy that is not set into an unlimited one.
    if ("shown" in form.dataset && !Object.keys(editsOf(form)).length) fail("Nothing was edited, so nothing was saved.");
    built = callOf(form);
  } catch (error) {
    return showNotice(error.message);
  }
  form.inert = true;
  showNotice("Sending…");
  try {
    const question = await questionOf(form, built);
    if (question && !confirm(question)) return showNotice("");
    const conflict = await conflictOf(form);
    if (conflict) return showNotice(conflict);
    const response = await call(built.url, { method: form.dataset.method, body: built.body });
    const outcome = await outcomeOf(response);
    const failure = failureOf(response, outcome);
    if (failure) showNotice(failure);
    else await show(built.next, outcome.left ? `Moved ${outcome.moved}, and ${outcome.left} are left.` : form.dataset.done);
  } catch (error) {
    showNotice(`No response (${error.message}). Check whether the operation succeeded before you retry.`);
  } finally {
    form.inert = false;
  }
}

const base64Url = (bytes) => btoa(String.fromCharCode(...new Uint8Array(bytes))).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
const randomText = () => base64Url(crypto.getRandomValues(new Uint8Array(32)));
const redirectUri = `${location.origin}/console/`;

async function signOnStep(step, options) {
  const response = await call(`/admin/v2/sign-on/${step}`, options);
  const body = await response.json();
  return response.ok ? body : fail(body.reason);
}

// Sends the visitor to the identity provider, by OpenID Connect's authorization code flow with PKCE.
async function beginSignOn() {
  if (!crypto.subtle) fail("browsers allow single sign-on only over HTTPS");
  const { endpoint, clientId, scope } = await signOnStep("request");
  const begun = { state: randomText(), verifier: randomText(), page: location.href };
  const challenge = base64Url(await crypto.subtle.digest("SHA-256", new TextEncoder().encode(begun.verifier)));
  const request = {
    response_type: "code",
    client_id: clientId,
    scope,
    redirect_uri: redirectUri,
    state: begun.state,
    code_challenge: challenge,
    code_challenge_method: "S256",
  };
  const url = new URL(endpoint);
  for (const [name, value] of Object.entries(request)) url.searchParams.set(name, value);
  sessionStorage.setItem(SIGN_ON, JSON.stringify(begun));
  location.assign(url);
}

async function finishSignOn(answer) {
  const begun = JSON.parse(sessionStorage.getItem(SIGN_ON));
  sessionStorage.removeItem(SIGN_ON);
  history.replaceState(null, "", begun?.page ?? redirectUri);
  // Another site could otherwise sign the visitor in to an account of its choice.
  if (begun?.state !== answer.get("state")) fail("this sign-on was not begun in this tab");
  if (answer.has("error")) fail(answer.get("error_description") ?? answer.get("error"));
  const body = JSON.stringify({ code: answer.get("code"), verifier: begun.verifier, redirectUri });
  const { token } = await signOnStep("token", { method: "POST", body });
  sessionStorage.setItem(CREDENTIALS, `Bearer ${token}`);
  await show(location.href);
}

const showSignOnFailure = (error) => showNotice(`The sign-on has failed: ${error.message}`);

const forms = {
  "sign-on": () => beginSignOn().catch(showSignOnFailure),

  "sign-in"() {
    const [user, secret] = [byId("user").value, byId("secret").value];
    const pair = String.fromCharCode(...new TextEncoder().encode(`${user}:${secret}`));
    sessionStorage.setItem(CREDENTIALS, user ? `Basic ${btoa(pair)}` : `Bearer ${secret.trim()}`);
    show(location.href);
  },

  replay(form, button) {
    const messages = new FormData(form).getAll("letter").map((id) => ({ id }));
    if (button.value === "all") {
      if (confirm("Replay all dead letters of this subscription, including those on other pages?")) change(form, {}, location.href);
    } else if (messages.length) change(form, { messages }, location.href);
    else showNotice("Select at least one dead letter first.");
  },

  // Only edited fields are sent, because browsers normalize the line endings of a field.
  edit(form) {
    const message = { id: form.dataset.id };
    for (const field of form.querySelectorAll("[data-changed]")) message[field.name] = field.value;
    change(form, "replays" in form.dataset ? { messages: [message] } : message, form.dataset.back);
  },
};

function search(form) {
  show(`${form.action}?${new URLSearchParams([...new FormData(form)].filter(([, value]) => value))}`);
}

document.addEventListener("input", ({ target }) => {
  target.dataset.changed = "";
  // Entering a time means moving to it.
  if (target.name === "time") target.form.elements.position.value = "time";
});
document.addEventListener("submit", (event) => {
  event.preventDefault();
  const form = event.target;
  (form.dataset.url ? act : (forms[form.id] ?? search))(form, event.submitter);
});
document.addEventListener("click", (event) => {
  const link = event.target.closest("a");
  if (!link || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
  event.preventDefault();
  if (link.hash) byId("main").focus();
  else show(link.href);
});
addEventListener("popstate", () => show(location.href));
byId("sign-out").addEventListener("click", () => {
  sessionStorage.removeItem(CREDENTIALS);
  location.reload();
});

const query = new URLSearchParams(location.search);
if (location.pathname === "/console/" && query.has("state")) finishSignOn(query).catch(showSignOnFailure);
// The browser loaded this page without the stored credentials, so it is fetched again with them.
else if (sessionStorage.getItem(CREDENTIALS)) show(location.href);
setTimeout(keepFresh, REFRESH_MS);
