/** Requests to the public API. All URLs are relative to the page, so any path prefix works. */
import type { Loss, RemedyView } from "./schema";

const TIMEOUT_MS = 300_000;

/** An error response (RFC 9457). */
export interface Problem {
  title: string;
  status: number;
  detail: string;
  /** `detail` without `field` and `remedy`. */
  cause?: string | null;
  /** The dotted path of the request's field whose value is invalid. */
  field?: string | null;
  remedy?: RemedyView | null;
  line?: number;
  column?: number;
  refusals?: { rule: string; detail: string; file?: string; line?: number; column?: number }[] | null;
  /** What the request would have lost, if it was refused because of that. */
  lost?: Loss[] | null;
}

/** A failed request. `message` gives the cause and the next step. `status` is 0 if the agent did not respond. */
export class ApiError extends Error {
  readonly status: number;
  readonly problem: Problem;

  constructor(problem: Problem) {
    super(problem.detail);
    this.status = problem.status;
    this.problem = problem;
  }
}

/** The key of the CSRF token in localStorage, which, unlike a cookie, is hidden from other ports of this host. */
export const CSRF_TOKEN_KEY = `swarmlet-session:${new URL(".", location.href).pathname}`;

/** Send a request to a path such as "/v1/stacks", and return its JSON response. Throws `ApiError`. */
export async function request<T>(method: string, path: string, body?: unknown): Promise<T> {
  const response = await send(method, path, body);
  return JSON.parse(await response.text().catch(() => failWithoutResponse(method))) as T;
}

async function send(method: string, path: string, body: unknown) {
  const response = await fetch(`..${path}`, {
    method,
    headers: { "Content-Type": "application/json", "Swarmlet-Csrf": localStorage.getItem(CSRF_TOKEN_KEY) ?? "" },
    body: body === undefined ? null : JSON.stringify(body),
    cache: "no-store",
    signal: AbortSignal.timeout(TIMEOUT_MS),
  }).catch(() => failWithoutResponse(method));
  const type = response.headers.get("Content-Type") ?? "";
  if (response.ok && type.startsWith("application/json")) return response;
  if (type.startsWith("application/problem+json"))
    throw new ApiError((await response.json().catch(() => failWithoutResponse(method))) as Problem);
  const detail = `the response (status ${response.status}) is not from swarmlet: check the proxy and the agent`;
  throw new ApiError({ title: "Unexpected response", status: response.status, detail });
}

function failWithoutResponse(method: string): never {
  const advice = method === "GET" ? "check your connection" : "check whether the request took effect";
  throw new ApiError({ title: "No response", status: 0, detail: `the agent did not respond: ${advice}` });
}
