// An OpenID Connect provider on loopback, whose ID tokens a test can falsify.
import { generateKeyPairSync, randomUUID, sign } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";
import OpenIdProvider from "oidc-provider";
import { API, ISSUER } from "./cell.js";

const CLIENT = {
  client_id: "berth",
  token_endpoint_auth_method: "none",
  redirect_uris: [`${API}/ui/signed-in`],
  grant_types: ["authorization_code", "urn:ietf:params:oauth:grant-type:device_code"],
};

export function newKey() {
  return generateKeyPairSync("rsa", { modulusLength: 2048 }).privateKey;
}

export class Provider {
  /** The groups of each user. */
  groups = {};
  /** If set, ID tokens get these `claims` and this `header`, and a signature by this `key`. */
  forgery = null;

  /** Starts with a new signing key. */
  async start() {
    this.key = newKey();
    const page = (context, form) => void (context.body = `<!doctype html>${form}<button form="op.deviceConfirmForm">Approve</button>`);
    const provider = new OpenIdProvider(ISSUER, {
      clients: [CLIENT],
      jwks: { keys: [{ ...this.key.export({ format: "jwk" }), kid: randomUUID() }] },
      cookies: { keys: [randomUUID()] },
      claims: { openid: ["sub"], profile: ["preferred_username"], groups: ["groups"] },
      ttl: Object.fromEntries(["AccessToken", "DeviceCode", "Grant", "IdToken", "Interaction", "Session"].map((it) => [it, 600])),
      features: { deviceFlow: { enabled: true, userCodeConfirmSource: page, successSource: (context) => void (context.body = "Approved") } },
      findAccount: (_, name) => ({ accountId: name, claims: () => ({ sub: name, preferred_username: name, groups: this.groups[name] }) }),
    });
    provider.use(async (context, next) => {
      await next();
      // The built-in pages load a font from the internet.
      if (typeof context.body === "string") context.body = context.body.replaceAll(/@import url\([^)]*\);/g, "");
      if (context.body?.device_code) context.body.interval = 1;
      if (context.body?.id_token && this.forgery) context.body.id_token = this.forge(context.body.id_token);
    });
    this.server = createServer(provider.callback()).listen(new URL(ISSUER).port, "127.0.0.1");
    await once(this.server, "listening");
  }

  async stop() {
    this.server.closeAllConnections();
    await new Promise((resolve) => this.server.close(resolve));
  }

  forge(token) {
    const { header, claims, key = this.key } = this.forgery;
    const change = (part, changes) => Buffer.from(JSON.stringify({ ...JSON.parse(Buffer.from(part, "base64url")), ...changes })).toString("base64url");
    const parts = token.split(".");
    const signed = `${change(parts[0], header)}.${change(parts[1], claims)}`;
    return `${signed}.${header?.alg === "none" ? "" : sign("sha256", Buffer.from(signed), key).toString("base64url")}`;
  }
}
