// The entry point: reads the token from a `berth ui` link or the sign-in form, then renders the console.
import { type JSX, render } from "preact";
import { useEffect } from "preact/hooks";
import { type Api, setToken, signOutReason, token } from "./api";
import { sentence } from "./format";
import { follow, useData } from "./live";
import { Caller } from "./session";
import { Shell } from "./shell";
import { useStore } from "./store";
import { Loaded, Notice } from "./ui/basics";

function signIn(text: string): void {
  if (/^berth-[0-9a-f]{32}-[0-9a-f]{64}$/i.test(text)) setToken(text);
  else signOutReason.set("this is not an API token, which starts with berth-");
}

function takeTokenFromLink(): void {
  const linkToken = new URLSearchParams(location.hash.slice(1)).get("token");
  if (linkToken === null) return;
  history.replaceState(null, "", location.pathname + location.search);
  signIn(linkToken);
}

function App(): JSX.Element {
  const current = useStore(token);
  return current ? <SignedIn key={current} /> : <SignIn />;
}

function SignedIn(): JSX.Element {
  const caller = useData<Api["CallerView"]>("/v1/caller", {}, 5_000);
  useEffect(() => {
    const stop = new AbortController();
    void follow(stop.signal);
    return () => stop.abort();
  }, []);
  return <Loaded from={caller}>{(view) => <Caller.Provider value={view}><Shell caller={view} /></Caller.Provider>}</Loaded>;
}

function SignIn(): JSX.Element {
  const reason = useStore(signOutReason);
  const submit = (event: JSX.TargetedSubmitEvent<HTMLFormElement>) => {
    event.preventDefault();
    signIn(String(new FormData(event.currentTarget).get("token")).trim());
  };
  return (
    <form class="card sign-in" onSubmit={submit}>
      <h1 class="brand"><img src="/ui/icon.svg" alt="" width="32" height="32" />Sign in to berth</h1>
      {reason && <Notice tone="bad">{sentence(reason)}</Notice>}
      <label class="field">Token<input name="token" type="password" autocomplete="off" required autofocus /></label>
      <button class="primary">Sign in</button>
      <p class="muted">Run <code>berth ui</code> to open the console signed in, or get a token from <code>berth token create</code>.</p>
    </form>
  );
}

takeTokenFromLink();
addEventListener("hashchange", takeTokenFromLink);
render(<App />, document.body.appendChild(document.createElement("div")));
