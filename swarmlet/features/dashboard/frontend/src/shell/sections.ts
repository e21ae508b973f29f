/** The dashboard's pages: `#/SECTION` shows a section's `page`, and `#/SECTION/ID` a detail page. */
import type { ComponentType } from "preact";
import type { Permission } from "../api/schema";
import { ANY_STACK } from "../logic/permissions";
import { AuditPage, EventsPage } from "../pages/Activity";
import { AlertsPage } from "../pages/Alerts";
import { ImagePage, ImagesPage } from "../pages/Images";
import { IngressPage } from "../pages/Ingress";
import { JobsPage, RunPage } from "../pages/Jobs";
import { NodePage, NodesPage } from "../pages/Nodes";
import { MetricsPage, OverviewPage } from "../pages/Overview";
import { ServicePage } from "../pages/Service";
import { NewStackPage, StackPage, StacksPage } from "../pages/Stacks";
import { TemplatePage, TemplatesPage } from "../pages/Templates";
import { UpdatesPage } from "../pages/Updates";
import { VolumePage, VolumesPage } from "../pages/Volumes";

interface Section {
  path: string;
  page?: ComponentType;
  detail?: ComponentType<{ id: string }>;
  /** Its entry in the navigation. */
  title?: keyof typeof ICONS;
  /** The path of the entry to highlight, for a page without its own. */
  parent?: string;
  /** The permission without which that entry is hidden. Without a stack, it must be cluster-wide. */
  needs?: [permission: Permission, stack?: string];
}

export const SECTIONS: Section[] = [
  { path: "", title: "Overview", page: OverviewPage },
  { path: "stacks", title: "Stacks", page: StacksPage, detail: StackPage },
  { path: "templates", title: "Templates", page: TemplatesPage, detail: TemplatePage, needs: ["deploy", ANY_STACK] },
  { path: "nodes", title: "Nodes", page: NodesPage, detail: NodePage, needs: ["read"] },
  { path: "volumes", title: "Volumes", page: VolumesPage, detail: VolumePage },
  { path: "images", title: "Images", page: ImagesPage, detail: ImagePage },
  { path: "updates", title: "Updates", page: UpdatesPage },
  { path: "ingress", title: "Ingress", page: IngressPage },
  { path: "jobs", title: "Jobs", page: JobsPage },
  { path: "metrics", title: "Metrics", page: MetricsPage, needs: ["read"] },
  { path: "alerts", title: "Alerts", page: AlertsPage },
  { path: "events", title: "Events", page: EventsPage },
  { path: "audit", title: "Audit", page: AuditPage, needs: ["operate"] },
  { path: "deploy", page: NewStackPage, parent: "stacks" },
  { path: "services", detail: ServicePage, parent: "stacks" },
  { path: "runs", detail: RunPage, parent: "jobs" },
];

/** SVG paths on a grid of 24 by 24. */
export const ICONS = {
  Overview: "M4 4h6v6H4zM14 4h6v6h-6zM4 14h6v6H4zM14 14h6v6h-6z",
  Stacks: "m12 3 9 5-9 5-9-5zM3 12l9 5 9-5M3 16l9 5 9-5",
  Templates: "M4 4h6v6H4zM14 4h6v6h-6zM4 14h6v6H4zM17 14v6M14 17h6",
  Nodes: "M3 4h18v6H3zM3 14h18v6H3zM7 7h.1M7 17h.1",
  Volumes: "M4 6a8 3 0 0 0 16 0A8 3 0 0 0 4 6v12a8 3 0 0 0 16 0V6M4 12a8 3 0 0 0 16 0",
  Images: "m12 3 8 4v10l-8 4-8-4V7zM4 7l8 4 8-4M12 11v10",
  Updates: "M3 12a9 9 0 0 0 18 0 9 9 0 0 0-18 0M12 16V8M8 12l4-4 4 4",
  Ingress: "M3 12a9 9 0 0 0 18 0 9 9 0 0 0-18 0h18M12 3c-5 5-5 13 0 18 5-5 5-13 0-18",
  Jobs: "M3 12a9 9 0 0 0 18 0 9 9 0 0 0-18 0M12 7v5l3 2",
  Metrics: "M4 4v16h16M8 15l4-5 3 3 5-6",
  Alerts: "M4 17h16l-2-3V9A6 6 0 0 0 6 9v5zM10 21h4",
  Events: "M3 12h4l3-8 4 16 3-8h4",
  Audit: "M5 3h14v18H5zM9 8h6M9 12h6M9 16h3",
};
