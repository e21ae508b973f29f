/** The report of a rehearsal: its verdict, its findings, and what it has not checked. */
import type { Finding, RehearsalReport } from "../api/schema";
import { formatCount, formatDuration } from "../logic/format";
import { toneOf } from "../logic/health";

export function Report({ report }: { report: RehearsalReport }) {
  const { outcome, diagnosis, downtime_s, checked, not_checked } = report;
  const risks = report.findings.filter((finding) => finding.kind !== "note");
  const notes = report.findings.filter((finding) => finding.kind === "note");
  const migrations = Object.entries(report.migrations_s);
  return (
    <section class="column tight" aria-label="Rehearsal report">
      <p class={`notice ${toneOf(outcome)}`}>
        <strong>Rehearsal: {outcome}.</strong> {report.summary}
      </p>
      {report.recommendation && <p>{report.recommendation}</p>}
      {diagnosis.length > 0 && <pre class="console">{diagnosis.join("\n")}</pre>}
      {risks.length > 0 && <Findings findings={risks} />}
      {notes.length > 0 && (
        <details open={!risks.length}>
          <summary>{formatCount(notes.length, "harmless change")}</summary>
          <Findings findings={notes} />
        </details>
      )}
      {/* A release that fails has no meaningful downtime. */}
      {downtime_s !== null && outcome !== "failed" && (
        <p>
          <strong>Downtime:</strong> {downtime_s ? `about ${formatDuration(downtime_s)}` : "none"}.
          {migrations.map(([name, seconds]) => ` ${name} took ${formatDuration(seconds)}.`)}
        </p>
      )}
      {report.rollback_reason && (
        <p>
          <strong>Rollback: {report.rollback}.</strong> {report.rollback_reason}
        </p>
      )}
      {checked.length > 0 && (
        <p>
          <strong>Checked:</strong> {checked.join(", ")}.
        </p>
      )}
      {not_checked.length > 0 && (
        <p>
          <strong>Not checked:</strong> {not_checked.join("; ")}.
        </p>
      )}
    </section>
  );
}

const Findings = ({ findings }: { findings: Finding[] }) => (
  <dl class="findings">
    {findings.map(({ subject, change }) => (
      <>
        <dt>
          <code>{subject}</code>
        </dt>
        <dd>{change}</dd>
      </>
    ))}
  </dl>
);
