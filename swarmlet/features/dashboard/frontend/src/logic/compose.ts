/** Edits a Compose file's text in one place, which keeps the comments and the layout of the rest. */
import { isMap, isScalar, parseDocument, stringify, type Pair, type ParsedNode, type YAMLMap } from "yaml";

const EXTENSION = "x-swarmlet";
const parse = (text: string) => parseDocument(text, { merge: true, logLevel: "silent" });

const DATABASE_IMAGE = /(^|\/)(postgres|postgis|pgvector|timescaledb|mysql|mariadb|mongo|redis|valkey|memcached)[^/]*$/;
const DATABASE_PORTS = ["3306", "5432", "6379", "11211", "27017"];

/** A service to which a domain can be added. */
export interface RouteTarget {
  name: string;
  /** The first file that defines it. */
  file: string;
  /** Its TCP ports in `ports` and `expose`, as they are written. */
  ports: string[];
  isDatabase: boolean;
}

/** List the services of these files, beginning with the likeliest web server. A malformed file has none. */
export function listRouteTargets(files: [name: string, text: string][]): RouteTarget[] {
  const targets = new Map<string, RouteTarget>();
  for (const [file, text] of files) {
    for (const [name, service] of Object.entries(readServices(text))) {
      const target = targets.get(name) ?? { name, file, ports: [], isDatabase: false };
      const declared = [service?.ports ?? [], service?.expose ?? []].flat();
      target.ports = [...new Set([...target.ports, ...declared.flatMap(readTcpPort)])];
      const hasOnlyDatabasePorts =
        target.ports.length > 0 && target.ports.every((port) => DATABASE_PORTS.includes(port));
      target.isDatabase ||= DATABASE_IMAGE.test(String(service?.image)) || hasOnlyDatabasePorts;
      targets.set(name, target);
    }
  }
  const rank = ({ isDatabase, ports }: RouteTarget) => (isDatabase ? 2 : ports.length ? 0 : 1);
  return [...targets.values()].sort((a, b) => rank(a) - rank(b));
}

function readServices(text: string): Record<string, { image?: unknown; ports?: unknown; expose?: unknown } | null> {
  const document = parse(text);
  try {
    return isMap(document.get("services")) ? document.toJS().services : {};
  } catch {
    return {}; // an alias is unknown, or expands too often
  }
}

/** Return the container's port from an entry of `ports` or `expose`, unless it is not TCP. */
function readTcpPort(entry: any): string[] {
  const text = typeof entry === "object" ? `${entry?.target}/${entry?.protocol ?? "tcp"}` : String(entry);
  const [, port, protocol = "tcp"] = /(\$\{[^}]*\}|[^:/]+)(?:\/(\w+))?$/.exec(text) ?? [];
  return port && protocol === "tcp" ? [port] : [];
}

/** Return the text with one more ingress route for a service. Throws if that would change anything else. */
export function addRoute(text: string, name: string, host: string, port: number | null): string {
  const document = parse(text);
  const service = document.getIn(["services", name], true);
  const refusal = new Error(
    `Write 'x-swarmlet: {ingress: ${host}}' under ${name} by hand: its YAML is shared or invalid.`,
  );
  if (document.errors.length || !isMap(service) || !service.items.length) throw refusal;

  const expected = JSON.parse(JSON.stringify(document.toJS()));
  const extension = expected.services[name][EXTENSION] ?? {};
  const route = port ? { host, port } : host;
  const ingress = extension.ingress ? [extension.ingress, route].flat() : route;
  expected.services[name][EXTENSION] = { ...extension, ingress };

  const own = service.get(EXTENSION, true);
  const edited =
    isMap(own) && own.items.length
      ? setKey(text, own, "ingress", ingress)
      : setKey(text, service, EXTENSION, { ...extension, ingress });
  const result = parse(edited);
  if (result.errors.length || canonicalize(result.toJS()) !== canonicalize(expected)) throw refusal;
  return edited;
}

function setKey(text: string, map: YAMLMap, name: string, value: unknown): string {
  const pairs = map.items as Pair<ParsedNode, ParsedNode | null>[];
  const existing = pairs.find(({ key }) => isScalar(key) && key.value === name);
  const { key, value: node } = existing ?? pairs.at(-1)!;
  const [start, end] = [key.range[0], text.slice(0, (node ?? key).range[1]).trimEnd().length];
  const lineBreak = `\n${" ".repeat(start - text.lastIndexOf("\n", start) - 1)}`;
  const block = stringify({ [name]: value }, { version: "1.1", lineWidth: 0 });
  const entry = map.flow ? `${name}: ${JSON.stringify(value)}` : block.trimEnd().replaceAll("\n", lineBreak);
  if (existing) return text.slice(0, start) + entry + text.slice(end);
  const after = map.flow ? end : `${text}\n`.indexOf("\n", end);
  return text.slice(0, after) + (map.flow ? ", " : lineBreak) + entry + text.slice(after);
}

const canonicalize = (root: unknown) =>
  JSON.stringify(root, (_key, value) =>
    value?.constructor === Object
      ? Object.fromEntries(Object.entries(value).sort(([a], [b]) => (a < b ? -1 : 1)))
      : value,
  );
