// Runs the documented examples of the JavaScript client for running pods: exec, terminals, ports, logs, files and metrics.

const assert = require('node:assert/strict');
const { mkdtemp, readFile, rm, writeFile } = require('node:fs/promises');
const net = require('node:net');
const { tmpdir } = require('node:os');
const path = require('node:path');
const { PassThrough, Readable } = require('node:stream');
const { text } = require('node:stream/consumers');
const { after, before, test } = require('node:test');
const { setTimeout: pause } = require('node:timers/promises');

const k8s = require('@kubernetes/client-node');

const namespace = 'javascript-pods';
const kubeconfig = new k8s.KubeConfig();
kubeconfig.loadFromDefault();
const core = kubeconfig.makeApiClient(k8s.CoreV1Api);

function newPod(name, image, command) {
  const container = { name: 'main', image, command, stdin: true };
  return { metadata: { name }, spec: { containers: [container], terminationGracePeriodSeconds: 1 } };
}

async function waitUntilReady(name) {
  const { promise, resolve, reject } = Promise.withResolvers();
  const query = { fieldSelector: `metadata.name=${name}`, timeoutSeconds: 180 };
  let status;
  const onEvent = (_, object) => {
    status = object.status;
    if (status.conditions?.some((condition) => condition.type === 'Ready' && condition.status === 'True')) resolve();
  };
  const onEnd = (error) => reject(error ?? new Error(`pod ${name} is not ready: ${JSON.stringify(status)}`));
  const watch = new k8s.Watch(kubeconfig);
  // The library aborts a watch after 30 s, regardless of `timeoutSeconds`.
  watch.requestTimeoutMs = 2 * 1000 * query.timeoutSeconds;
  const request = await watch.watch(`/api/v1/namespaces/${namespace}/pods`, query, onEvent, onEnd);
  await promise;
  request.abort();
}

before(async () => {
  await core.createNamespace({ body: { metadata: { name: namespace } } });
  await core.createNamespacedPod({ namespace, body: newPod('box', 'busybox', ['sh', '-c', 'echo one; echo two; exec cat']) });
  const webPod = newPod('web', 'luxas/nginx-test');
  // Without a probe, the pod is ready before nginx listens.
  webPod.spec.containers[0].startupProbe = { tcpSocket: { port: 80 }, periodSeconds: 1, failureThreshold: 600 };
  await core.createNamespacedPod({ namespace, body: webPod });
  await Promise.all(['box', 'web'].map(waitUntilReady));
});
after(() => core.deleteNamespace({ name: namespace }));

// Runs a command in the pod `box`. Returns its standard output, standard error and exit status.
async function runInBox(command, stdin = null, tty = false) {
  const [out, err] = [new PassThrough(), new PassThrough()];
  const execEnd = Promise.withResolvers();
  const exec = new k8s.Exec(kubeconfig);
  await exec.exec(namespace, 'box', 'main', command, out, tty ? null : err, stdin, tty, execEnd.resolve);
  const status = await execEnd.promise;
  out.end();
  err.end();
  return { out: await text(out), err: await text(err), status };
}

test('exec returns output and exit code', async () => {
  const success = await runInBox(['sh', '-c', 'echo out; echo err >&2']);
  assert.deepEqual([success.out, success.err, success.status.status], ['out\n', 'err\n', 'Success']);
  const failure = await runInBox(['sh', '-c', 'exit 3']);
  assert.deepEqual([failure.status.reason, failure.status.details.causes[0].message], ['NonZeroExitCode', '3']);
});

test('exec with a terminal', async () => {
  const { out, status } = await runInBox(['sh'], Readable.from(['echo $((6 * 7))\n', 'exit\n']), true);
  assert.equal(status.status, 'Success');
  assert.match(out, /42\r\n/);
});

test('follow logs', async () => {
  const lines = new PassThrough();
  const logEnd = Promise.withResolvers();
  let output = '';
  lines.on('error', logEnd.resolve).on('data', (chunk) => {
    output += chunk;
    if (output.endsWith('two\n')) logEnd.resolve();
  });
  // The stream stays open until the pod ends. Aborting it would throw an error that cannot be caught.
  await new k8s.Log(kubeconfig).log(namespace, 'box', 'main', lines, { follow: true, pretty: false });
  await logEnd.promise;
  assert.equal(output, 'one\ntwo\n');
  // This comes last, because it does not wait until the container has written both lines.
  assert.equal(await core.readNamespacedPodLog({ name: 'box', namespace, tailLines: 1 }), 'two\n');
});

test('attach to a container', async () => {
  const [out, input] = [new PassThrough(), new PassThrough()];
  const socket = await new k8s.Attach(kubeconfig).attach(namespace, 'box', 'main', out, null, input, false);
  input.write('said\n');
  const [first] = await out.take(1).toArray();
  assert.equal(first.toString(), 'said\n');
  socket.close();
});

test('port forward', async () => {
  const forward = new k8s.PortForward(kubeconfig);
  const server = net.createServer((socket) => {
    forward.portForward(namespace, 'web', [80], socket, null, socket);
  });
  await new Promise((resolve) => server.listen(0, '127.0.0.1', resolve));
  const page = await fetch(`http://127.0.0.1:${server.address().port}/`, { headers: { Connection: 'close' } });
  assert.match(await page.text(), /WELCOME TO NGINX/);
  server.close();
});

test('copy files to and from a pod', async () => {
  const directory = await mkdtemp(path.join(tmpdir(), 'copied-'));
  const file = path.join(directory, 'copied');
  const content = 'a line\n'.repeat(50_000);
  const copy = new k8s.Cp(kubeconfig);
  await writeFile(file, content);
  // Neither function reports when the copy is complete, so this waits for the whole file.
  await copy.cpToPod(namespace, 'box', 'main', directory, '/tmp');
  await runInBox(['sh', '-c', `until [ "$(wc -c </tmp/copied)" = ${content.length} ]; do sleep 0.1; done`]);
  await rm(file);
  await copy.cpFromPod(namespace, 'box', 'main', 'copied', directory, '/tmp');
  while ((await readFile(file, 'utf8').catch(() => '')) !== content) await pause(50);
  await rm(directory, { recursive: true });
});

test('node and pod metrics', async () => {
  const metrics = new k8s.Metrics(kubeconfig);
  while ((await metrics.getNodeMetrics()).items.length === 0) await pause(200);
  const [node] = await k8s.topNodes(core);
  assert.ok(node.CPU.Capacity > 0 && node.Memory.RequestTotal >= 0);
  assert.ok(Array.isArray(await k8s.topPods(core, metrics, namespace)));
});
