// A button that asks for confirmation, runs an operation, and shows its progress and result.
import type { ComponentChildren, JSX } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { type ApiError, asApiError } from "../api";
import { refreshAll } from "../live";
import { useRights } from "../session";
import { type Columns, Failure, Notice } from "./basics";

export interface Progress {
  /** Updates the progress display. `share` is the completed fraction, from 0 to 1, if known. */
  report: (text: ComponentChildren, share?: number) => void;
  /** Returns false once the dialog is closed. Closing the dialog does not cancel the operation. */
  isWatched: () => boolean;
}

interface ActionProps {
  verb: string;
  /** The name of the object that the action applies to. */
  of: string;
  /** Hides the button. An open dialog stays visible. */
  hidden?: boolean;
  danger?: boolean;
  /** Performs the operation and returns the success message. */
  run: (progress: Progress, form: FormData) => Promise<string>;
  children: ComponentChildren;
}

interface Step {
  running?: { text: ComponentChildren; share?: number };
  done?: string;
  error?: ApiError;
}

export function Action(props: ActionProps): JSX.Element {
  const [isOpen, setOpen] = useState(false);
  return (
    <>
      <button hidden={props.hidden} onClick={() => setOpen(true)}>{props.verb}</button>
      {isOpen && <Dialog {...props} onClose={() => setOpen(false)} />}
    </>
  );
}

/**
 * Returns a table column with a Delete button for operators, and the dialog of these buttons.
 * Render the dialog outside the table, so that it keeps its object when the rows change.
 */
export function useDeletion<T>(describe: (row: T) => Pick<ActionProps, "of" | "run" | "children">, isDeletable?: (row: T) => boolean): [Columns<T>, ComponentChildren] {
  const [row, setRow] = useState<T>();
  const button = (it: T) => (isDeletable?.(it) ?? true) && <button aria-label={`Delete ${describe(it).of}`} onClick={() => setRow(it)}>Delete</button>;
  const dialog = row && <Dialog verb="Delete" danger {...describe(row)} onClose={() => setRow(undefined)} />;
  return [useRights().operates ? { Actions: button } : {}, dialog];
}

function Dialog({ verb, of, danger, run, children, onClose }: ActionProps & { onClose: () => void }): JSX.Element {
  const dialog = useRef<HTMLDialogElement>(null);
  const [step, setStep] = useState<Step>({});
  useLayoutEffect(() => dialog.current?.showModal(), []);
  const submit = async (event: JSX.TargetedSubmitEvent<HTMLFormElement>) => {
    event.preventDefault();
    const progress: Progress = {
      report: (text, share) => setStep({ running: { text, share } }),
      isWatched: () => dialog.current?.open ?? false,
    };
    progress.report("Waiting for the cell…");
    try {
      setStep({ done: await run(progress, new FormData(event.currentTarget)) });
    } catch (error) {
      setStep({ error: asApiError(error) });
    }
    refreshAll();
  };
  const { running, done, error } = step;
  const isConfirming = !running && !done;
  return (
    <dialog ref={dialog} onClose={onClose} aria-label={`${verb} ${of}`}>
      <form onSubmit={submit}>
        <h2>{verb} {of}</h2>
        <div hidden={!isConfirming}>{children}</div>
        {running && (
          <div role="status">
            {running.share === undefined ? <progress key="unknown" /> : <progress value={running.share} />}
            {running.text}
            <p class="muted">It continues if you close this.</p>
          </div>
        )}
        {done && <Notice tone="good">{done}</Notice>}
        {error && <Failure error={error} />}
        <footer>
          <button type="button" onClick={() => dialog.current?.close()}>{isConfirming ? "Cancel" : "Close"}</button>
          {isConfirming && <button class={danger ? "danger" : "primary"}>{verb}</button>}
        </footer>
      </form>
    </dialog>
  );
}
