// npm's oidc-provider over TLS 1.2: node provider.mjs ADDRESS PORT. It needs id.key and id.crt, and has new keys at each start.
// Each host name is an issuer. Any password works, and everybody but eve is in the group ops.
//
// /ci stands in for the token service of GitHub Actions, and answers as @actions/core expects. Unlike the original, it
// lets the caller override the token's `claims` and `header`.
import crypto from 'node:crypto';
import fs from 'node:fs';
import https from 'node:https';
import Provider from '/usr/local/lib/keyhole-tests/node_modules/oidc-provider/lib/index.js';

// Node.js 20 can deadlock while it exports a key object that it has just generated, so this returns a copy.
function generateKey(type, options) {
  const privateKeyEncoding = {type: 'pkcs8', format: 'pem'};
  return crypto.createPrivateKey(crypto.generateKeyPairSync(type, {...options, privateKeyEncoding}).privateKey);
}

const rsa = generateKey('rsa', {modulusLength: 2048});
const ec = generateKey('ec', {namedCurve: 'P-256'});
const keys = [rsa, ec].map(key => ({...key.export({format: 'jwk'}), kid: crypto.randomUUID()}));
const client = {
  client_id: 'keyhole-prod',
  application_type: 'native',
  token_endpoint_auth_method: 'none',
  redirect_uris: ['http://127.0.0.1/callback'],
  grant_types: ['authorization_code', 'urn:ietf:params:oauth:grant-type:device_code'],
};
const settings = {
  clients: [client, {...client, client_id: 'desktop', client_secret: 'public', token_endpoint_auth_method: 'client_secret_post'}],
  jwks: {keys},
  conformIdTokenClaims: false,
  features: {deviceFlow: {enabled: true}},
  claims: {email: ['email', 'email_verified'], groups: ['groups']},
  findAccount: (_, id) => ({
    accountId: id,
    claims: () => ({sub: id, email: `${id}@example.com`, email_verified: true, groups: id == 'eve' ? ['dev'] : ['dev', 'ops']}),
  }),
};

function pipelineToken({origin, searchParams}) {
  const now = Math.floor(Date.now() / 1000);
  const claims = {
    iss: origin, aud: searchParams.get('audience'), iat: now, exp: now + 300, runner_environment: 'hosted',
    sub: 'repo:example/shop:ref:refs/heads/main', repository_id: '42', ref: 'refs/heads/main',
    ...JSON.parse(searchParams.get('claims')),
  };
  const header = {alg: 'ES256', kid: keys[1].kid, ...JSON.parse(searchParams.get('header'))};
  const message = [header, claims].map(part => Buffer.from(JSON.stringify(part)).toString('base64url')).join('.');
  const signature = crypto.sign('sha256', Buffer.from(message), {key: ec, dsaEncoding: 'ieee-p1363'});
  return `${message}.${signature.toString('base64url')}`;
}

const providers = {};
const tls = {key: fs.readFileSync('id.key'), cert: fs.readFileSync('id.crt'), maxVersion: 'TLSv1.2'};
const server = https.createServer(tls, (request, response) => {
  const url = new URL(request.url, `https://${request.headers.host}`);
  console.log('request', url.pathname);
  if (url.pathname == '/ci' && request.headers.authorization == 'Bearer job') {
    return response.end(JSON.stringify({value: pipelineToken(url)}));
  }
  if (url.pathname.startsWith('/moved')) return response.writeHead(302, {location: url.pathname.slice(6)}).end();
  if (url.pathname.startsWith('/refusing')) return response.writeHead(403).end();
  if (url.pathname == '/keyhole-client') return fs.createReadStream('/tmp/test/keyhole-client').pipe(response);
  if (url.pathname.startsWith('/huge')) return response.end(' '.repeat(1 << 20));
  providers[url.origin] ??= new Provider(url.origin, settings).callback();
  providers[url.origin](request, response);
});
server.listen(process.argv[3], process.argv[2], () => console.log(`ready ${server.address().port}`));
