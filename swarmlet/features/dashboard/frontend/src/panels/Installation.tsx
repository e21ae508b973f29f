/** Reviews a template, and installs it. Only the exact choices whose review is shown can be installed. */
import { useEffect, useState } from "preact/hooks";
import { showDeployment } from "../actions/deployments";
import { Plan } from "../actions/Plan";
import { checkMayDeploy, STACK_NAME } from "../actions/stacks";
import { useSubmit } from "../actions/useSubmit";
import { request } from "../api/http";
import type { InstallReply, InstallRequest, TemplateSettingView, TemplateView } from "../api/schema";
import { Command } from "../components/Command";
import { Input } from "../components/Input";
import { Card, Facts, Notice } from "../components/layout";
import { formatCount } from "../logic/format";
import { findBlame, formatSentence } from "../logic/remedies";
import { formatInstall, type Choices } from "../logic/templates";
import { stripEscapes } from "../logic/text";
import { fillPath } from "../logic/urls";
import { readOnlyReason } from "../state/cluster";
import { Editor } from "./Editor";

const DOMAIN = { label: "Domain", path: "domain", isOptional: true };
const REVIEW_CHANGED = "The review has changed, so nothing was installed. Read it, and install again.";

/** Return the parts of a review that the user accepts by installing. */
const listTerms = ({ is_ready, notes, urls, images }: InstallReply) => JSON.stringify([is_ready, notes, urls, images]);

export function Installation({ template, source }: { template: TemplateView; source: string }) {
  const [choices, setChoices] = useState<Choices>({ stack: template.stack, domain: "", values: {} });
  const [review, setReview] = useState<{ choices: Choices; reply: InstallReply }>();
  // A setting stops being missing once it has a value, but its input must stay where it is.
  const [requiredNames, setRequiredNames] = useState<string[]>([]);
  const reply = review?.reply;
  const isCurrent = review?.choices === choices;
  const isReady = isCurrent && !!reply?.is_ready;
  const objection = checkMayDeploy(choices.stack) || readOnlyReason.value;

  function send(route: string): Promise<InstallReply> {
    const { stack, domain, values } = choices;
    const body: InstallRequest = { template: template.id, source, commit: template.commit, domain, values };
    return request("POST", fillPath(route, { stack }), body);
  }

  const { submit, isBusy, error, problem } = useSubmit(async () => {
    const current = await send("/v1/dry-run/stacks/{stack}/template");
    const missing = current.settings.filter((setting) => setting.is_missing);
    setRequiredNames([...requiredNames, ...missing.map(({ name }) => name)]);
    setReview({ choices, reply: current });
    if (!isReady) return;
    if (listTerms(current) !== listTerms(reply)) throw new Error(REVIEW_CHANGED);
    const { deployment } = await send("/v1/stacks/{stack}/template");
    showDeployment(choices.stack, deployment!);
  });
  const domainBlame = findBlame([DOMAIN], () => true, problem);
  const domainRemedy =
    isCurrent && reply?.remedy?.field === DOMAIN.path ? formatSentence(reply.remedy.text) : undefined;
  useEffect(() => void (objection || submit()), []);

  function renderSetting(setting: TemplateSettingView) {
    function setValue(value?: string) {
      const { [setting.name]: _previous, ...others } = choices.values;
      setChoices({ ...choices, values: value === undefined ? others : { ...others, [setting.name]: value } });
    }
    const value = Object.hasOwn(choices.values, setting.name) ? choices.values[setting.name] : undefined;
    const isRequired = requiredNames.includes(setting.name);
    return <Setting key={setting.name} {...{ setting, value, isRequired }} onInput={setValue} />;
  }
  const settings = reply?.settings ?? [];
  const required = settings.filter(({ name }) => requiredNames.includes(name));
  const optional = settings.filter(({ name }) => !requiredNames.includes(name));

  return (
    <>
      <Card title="Install">
        <form class="entry column narrow" onSubmit={submit}>
          <Input field={STACK_NAME} value={choices.stack} onInput={(stack) => setChoices({ ...choices, stack })} />
          <Input
            field={{ ...DOMAIN, placeholder: reply?.domain }}
            fault={domainBlame?.remark ?? domainRemedy}
            value={choices.domain}
            onInput={(domain) => setChoices({ ...choices, domain: domain.trim().toLowerCase() })}
          />
          {required.map(renderSetting)}
          {optional.length > 0 && (
            <details>
              <summary>{formatCount(optional.length, "optional setting")}</summary>
              <div class="column">{optional.map(renderSetting)}</div>
            </details>
          )}
          {reply && <Review reply={reply} />}
          <Command text={formatInstall(template.id, source, choices, settings)} />
          <Notice text={objection} />
          <Notice tone="bad" text={domainBlame?.message ?? error} />
          <div class="row">
            <button class="primary" disabled={isBusy || !!objection}>
              {isReady ? "Install" : "Check again"}
            </button>
            <span class="muted" role="status">
              {isBusy ? "Working…" : !isReady && describeNextStep(isCurrent ? reply : undefined)}
            </span>
          </div>
        </form>
      </Card>
      {Object.entries(reply?.files ?? {}).map(([path, text], index) => (
        <Card key={path}>
          <details class="entry" open={index === 0}>
            <summary>{stripEscapes(path)}</summary>
            <Editor label={path} text={text} />
          </details>
        </Card>
      ))}
    </>
  );
}

function describeNextStep(reply?: InstallReply): string {
  if (!reply) return "Your choices are checked before anything is installed.";
  if (reply.obstacles.length) return "It cannot be installed like this.";
  return reply.exceptions.length ? "It needs a policy exception first." : "It needs the values above.";
}

interface SettingProps {
  setting: TemplateSettingView;
  /** Absent while the default applies. */
  value?: string;
  isRequired: boolean;
  onInput(value?: string): void;
}

function Setting({ setting, value, isRequired, onInput }: SettingProps) {
  const kind = setting.is_secret ? "password" : undefined;
  const isOptional = !isRequired || value === "";
  return (
    <div class="column tight">
      <Input
        field={{ label: setting.name, kind, placeholder: value === "" ? "" : setting.default, isOptional }}
        value={value ?? ""}
        onInput={(text) => onInput(text || undefined)}
      />
      {isRequired && !value && (
        <Input
          field={{ label: "Leave it empty", kind: "checkbox" }}
          value={value === "" ? "1" : ""}
          onInput={(isChecked) => onInput(isChecked ? "" : undefined)}
        />
      )}
    </div>
  );
}

const Review = ({
  reply: { obstacles, exceptions, notes, urls, images, generated, plan },
}: {
  reply: InstallReply;
}) => (
  <section class="column" aria-label="Review">
    {obstacles.length > 0 && <Notice tone="bad" text={["It cannot run:", ...obstacles.map(stripEscapes)]} />}
    {exceptions.map(({ reasons, command }) => (
      <div class="column tight">
        <Notice text={[...reasons.map(stripEscapes), "If you trust this template, an admin can allow that:"]} />
        <Command text={command} />
      </div>
    ))}
    <Notice text={notes} />
    <Facts
      facts={{
        URLs: urls.join(", ") || false,
        // A plan names the images itself.
        Images: (!plan && Object.values(images).join(", ")) || false,
      }}
    />
    {generated.length > 0 && (
      <details>
        <summary>{formatCount(generated.length, "generated value")}, stored among the stack's variables</summary>
        {generated.map(({ name, uses }) => (
          <p>
            <code>{name}</code> <span class="muted">{uses.join(", ")}</span>
          </p>
        ))}
      </details>
    )}
    {plan && <Plan plan={plan} />}
  </section>
);
