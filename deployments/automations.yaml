# Applied by `tiering up` and `tiering deploy`, which limit these three to the runs of our deployments (match_related).
# To get notifications, add a send-notification action, here or in the UI, or another automation with the same trigger.
automations:
  # Flow runs send a heartbeat every 30 s (PREFECT_FLOWS_HEARTBEAT_FREQUENCY). If it stops before the run has finished,
  # the process is lost: kill -9, power or network failure. Three may be missed, because a slow shutdown delays them.
  - name: crash-runs-without-heartbeat
    description: Marks a flow run as Crashed after 90 s without a heartbeat, so that none stays Running forever.
    enabled: true
    trigger:
      type: event
      posture: Proactive
      match: {prefect.resource.id: prefect.flow-run.*}
      for_each: [prefect.resource.id]
      after: [prefect.flow-run.heartbeat]
      expect: &life
        - prefect.flow-run.heartbeat
        - prefect.flow-run.Completed
        # Our flows' custom names for the Completed state.
        - prefect.flow-run.Quarantined
        - prefect.flow-run.Skipped
        - prefect.flow-run.Waiting for restores
        - prefect.flow-run.Failed
        - prefect.flow-run.Cancelled
        - prefect.flow-run.Crashed
        - prefect.flow-run.TimedOut
      threshold: 1
      within: 90
    actions:
      - type: change-flow-run-state
        state: CRASHED
        message: No heartbeat for 90 s. The next scheduled run resumes from the ledger; nothing is lost.
  # The rule above misses a run that dies before its first heartbeat.
  - name: crash-runs-that-never-beat
    description: Marks a flow run as Crashed if it has sent no heartbeat 90 s after it started.
    enabled: true
    trigger:
      type: event
      posture: Proactive
      match: {prefect.resource.id: prefect.flow-run.*}
      for_each: [prefect.resource.id]
      after: [prefect.flow-run.Running]
      expect: *life
      threshold: 1
      within: 90
    actions:
      - type: change-flow-run-state
        state: CRASHED
        message: No heartbeat since the run started. The next scheduled run resumes from the ledger; nothing is lost.
  # A run is Pending or Submitting for the few seconds in which a worker starts its process. If the worker dies then,
  # the run would never start. `tiering up` detects such runs, but a container or another machine does not.
  - name: start-abandoned-runs-again
    description: Reschedules a flow run that has been Pending for 5 minutes, because its worker died before starting it.
    enabled: true
    trigger:
      type: event
      posture: Proactive
      match: {prefect.resource.id: prefect.flow-run.*}
      for_each: [prefect.resource.id]
      after: [prefect.flow-run.Pending, prefect.flow-run.Submitting]
      expect: # the first two restart the five minutes
        - prefect.flow-run.Pending
        - prefect.flow-run.Submitting
        - prefect.flow-run.Running
        - prefect.flow-run.Scheduled
        - prefect.flow-run.Late
        - prefect.flow-run.AwaitingConcurrencySlot
        - prefect.flow-run.AwaitingRetry
        - prefect.flow-run.Skipped # by lateness.py, while the run is still Pending
        - prefect.flow-run.Cancelling
        - prefect.flow-run.Cancelled
        - prefect.flow-run.Crashed
        - prefect.flow-run.Failed
      threshold: 1
      within: 300
    actions:
      - type: change-flow-run-state
        state: SCHEDULED
        message: Not started for 5 minutes. Its worker has died; another worker will pick it up.
