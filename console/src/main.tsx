// The entry point: renders the sign-in page, or the console once there is a token.
import { type JSX, render } from "preact";
import { useEffect } from "preact/hooks";
import { type Api, token } from "./api";
import { follow, useData } from "./live";
import { Caller } from "./session";
import { Shell } from "./shell";
import { SignIn, returnFromProvider, takeTokenFromLink } from "./sign-in";
import { useStore } from "./store";
import { Loaded } from "./ui/basics";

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

returnFromProvider();
takeTokenFromLink();
addEventListener("hashchange", takeTokenFromLink);
render(<App />, document.body.appendChild(document.createElement("div")));
