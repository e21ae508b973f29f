/** The templates that the user has asked for. Loading them makes a node contact other sites, so no page does it itself. */
import { signal } from "@preact/signals";
import { request } from "../api/http";
import type { SearchReply } from "../api/schema";

export interface Catalogue extends SearchReply {
  /** The repository's URL. Empty for the default catalogues. */
  source: string;
}

export const catalogue = signal<Catalogue | undefined>(undefined);

export async function loadCatalogue(source: string): Promise<void> {
  const reply = await request<SearchReply>("POST", "/v1/templates/search", { source });
  catalogue.value = { ...reply, source };
}
