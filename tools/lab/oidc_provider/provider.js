// npm's oidc-provider on its defaults, apart from the device flow, two clients, the users' claims and the lifetimes.
//   node provider.js PORT CERTIFICATE KEY LIFETIME_S
import fs from "node:fs";
import https from "node:https";
import Provider from "oidc-provider";

const [port, certificate, key, lifetime] = process.argv.slice(2);
const client = {
  token_endpoint_auth_method: "none",
  redirect_uris: [],
  response_types: [],
  grant_types: ["urn:ietf:params:oauth:grant-type:device_code", "refresh_token"],
};
const provider = new Provider(`https://127.0.0.1:${port}`, {
  clients: [
    { ...client, client_id: "swarmlet" },
    { ...client, client_id: "swarmlet-signed", userinfo_signed_response_alg: "RS256" },
  ],
  features: { deviceFlow: { enabled: true }, revocation: { enabled: true }, jwtUserinfo: { enabled: true } },
  ttl: { IdToken: Number(lifetime) },
  claims: { email: ["email", "email_verified"], groups: ["groups"] },
  findAccount: (_, id) => ({
    accountId: id,
    claims: () => ({ sub: id, email: `${id}@example.org`, email_verified: true, groups: [`${id}-team`] }),
  }),
});
const tls = { cert: fs.readFileSync(certificate), key: fs.readFileSync(key) };
https.createServer(tls, provider.callback()).listen(port, "127.0.0.1");
