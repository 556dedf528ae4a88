// The sign-in page: the cell's identity provider, a `berth ui` link, or a pasted token.
import type { JSX } from "preact";
import { useEffect, useState } from "preact/hooks";
import { type Api, asApiError, post, send, setToken, signOutReason } from "./api";
import { sentence } from "./format";
import { navigate } from "./router";
import { Store, useStore } from "./store";
import { Notice } from "./ui/basics";

const RETURN_PATH = "/ui/signed-in";
const PENDING_KEY = "berth.sign-in";

/** A sign-in at the provider. Only the tab that has started it can finish it. */
interface Pending {
  secret: string;
  state: string;
  page: string;
  endpoint?: string;
}

const isBusy = new Store(false);

function acceptToken(text: string): void {
  if (/^berth-[0-9a-f]{32}-[0-9a-f]{64}$/i.test(text)) setToken(text);
  else signOutReason.set("this is not an API token, which starts with berth-");
}

export function takeTokenFromLink(): void {
  const linkToken = new URLSearchParams(location.hash.slice(1)).get("token");
  if (linkToken === null) return;
  history.replaceState(null, "", location.pathname + location.search);
  acceptToken(linkToken);
}

function attempt(step: () => Promise<void>): void {
  isBusy.set(true);
  void step()
    .catch((error) => signOutReason.set(asApiError(error).message))
    .finally(() => isBusy.set(false));
}

async function goToProvider(endpoint?: string): Promise<void> {
  const started = await post<Api["SignInStartView"]>("/v1/sign-in/start", { redirect_uri: location.origin + RETURN_PATH });
  const pending: Pending = { secret: started.secret, state: started.check, page: location.pathname + location.search, endpoint };
  sessionStorage.setItem(PENDING_KEY, JSON.stringify(pending));
  location.assign(started.url);
}

/** Finishes a sign-in, if the provider has sent the browser here. */
export function returnFromProvider(): void {
  if (location.pathname !== RETURN_PATH) return;
  const response = new URLSearchParams(location.search);
  const stored: Pending | null = JSON.parse(sessionStorage.getItem(PENDING_KEY) ?? "null");
  const pending = stored?.state === response.get("state") ? stored : null;
  sessionStorage.removeItem(PENDING_KEY);
  navigate(pending?.page ?? "/ui/", true);
  attempt(async () => {
    const code = response.get("code");
    if (!pending) throw new Error("this tab has not started that sign-in; try again");
    if (!code) throw new Error(`the provider refused the sign-in: ${response.get("error_description") ?? response.get("error")}`);
    const request = { code, secret: pending.secret, endpoint: pending.endpoint, redirect_uri: location.origin + RETURN_PATH };
    setToken((await post<Api["SignedInView"]>("/v1/sign-in", request)).token?.secret ?? null);
  });
}

function onSubmit(name: string, use: (value: string) => void): (event: JSX.TargetedSubmitEvent<HTMLFormElement>) => void {
  return (event) => {
    event.preventDefault();
    use(String(new FormData(event.currentTarget).get(name)).trim());
  };
}

export function SignIn(): JSX.Element {
  const [reason, busy] = [useStore(signOutReason), useStore(isBusy)];
  const [provider, setProvider] = useState<Api["SignInView"]["provider"]>();
  useEffect(() => {
    // Tokens work without the response.
    void send("/v1/sign-in").then(async (response) => setProvider((await response.json()).provider)).catch(() => {});
  }, []);
  return (
    <div class="card sign-in">
      <h1 class="brand"><img src="/ui/icon.svg" alt="" width="32" height="32" />Sign in to berth</h1>
      {reason && <Notice tone="bad">{sentence(reason)}</Notice>}
      {provider && (
        <form onSubmit={onSubmit("endpoint", (endpoint) => attempt(() => goToProvider(endpoint || undefined)))}>
          <label class="field">Endpoint<input name="endpoint" placeholder="Optional" autocomplete="off" /></label>
          <button class="primary" disabled={busy}>Sign in with {provider}</button>
        </form>
      )}
      <form onSubmit={onSubmit("token", acceptToken)}>
        <label class="field">Token<input name="token" type="password" autocomplete="off" required autofocus /></label>
        <button class={provider ? "" : "primary"}>Sign in</button>
      </form>
      <p class="muted">Run <code>berth ui</code> to open the console signed in, or get a token from <code>berth token create</code>.</p>
    </div>
  );
}
