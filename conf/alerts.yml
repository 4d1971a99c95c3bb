# Prometheus alert rules. Each has an entry in docs/operations/runbook.md.
# The first twelve need `totalorder status --metrics-port`, which keeps reporting while the job is down.
groups:
  - name: totalorder
    rules:
      - alert: TotalorderJobDown
        expr: max by (domain) (totalorder_domain_problem{kind="job_down"}) == 1
        for: 10s
        labels:
          severity: warning
        annotations:
          summary: The sequencer of domain {{ $labels.domain }} writes no heartbeats.
          runbook: docs/operations/runbook.md#totalorderjobdown
      - alert: TotalorderDeliveryStopped
        expr: >-
          max by (domain) (totalorder_domain_problem{kind="job_down"}) == 1
          unless on (domain) (
            totalorder_domain_delivery{state="live_only"} == 1
            and on (domain) totalorder_domain_waiting_subscriptions == 0
          )
        for: 10s
        labels:
          severity: critical
        annotations:
          summary: The sequencer of domain {{ $labels.domain }} is down, and some or all subscribers receive no events.
          runbook: docs/operations/runbook.md#totalorderdeliverystopped
      - alert: TotalorderOutageLimitNear
        expr: min by (domain, limit) (totalorder_domain_outage_left_seconds) < 3600
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: >-
            The sequencer of domain {{ $labels.domain }} is down, with {{ $value | humanizeDuration }} left until the
            {{ $labels.limit }} limit.
          runbook: docs/operations/runbook.md#totalorderoutagelimitnear
      - alert: TotalorderBrokerDown
        expr: max by (domain) (totalorder_domain_problem{kind="broker_down"}) == 1
        for: 15s
        labels:
          severity: critical
        annotations:
          summary: A broker of domain {{ $labels.domain }} is down or unreachable.
          runbook: docs/operations/runbook.md#totalorderbrokerdown
      - alert: TotalorderTransactionOpen
        expr: max by (domain) (totalorder_domain_problem{kind="transaction_open"}) == 1
        for: 10s
        labels:
          severity: warning
        annotations:
          summary: An open transaction blocks a partition of domain {{ $labels.domain }}.
          runbook: docs/operations/runbook.md#totalordertransactionopen
      - alert: TotalorderUnreadEventsDeleted
        expr: max by (domain) (totalorder_domain_problem{kind="events_lost"}) == 1
        for: 10s
        labels:
          severity: critical
        annotations:
          summary: Kafka has deleted events of domain {{ $labels.domain }} that the job or a subscriber still needs.
          runbook: docs/operations/runbook.md#totalorderunreadeventsdeleted
      - alert: TotalorderSubscriberSlow
        expr: max by (domain, id) (totalorder_subscription_slow) == 1
        for: 10s
        labels:
          severity: warning
        annotations:
          summary: Subscriber {{ $labels.id }} of domain {{ $labels.domain }} is slow or stopped.
          runbook: docs/operations/runbook.md#totalordersubscriberslow
      - alert: TotalorderEventsParked
        expr: max by (domain, id) (totalorder_subscription_parked_events) > 0
        for: 10s
        labels:
          severity: warning
        annotations:
          summary: Subscriber {{ $labels.id }} of domain {{ $labels.domain }} has parked {{ $value }} events.
          runbook: docs/operations/runbook.md#totalordereventsparked
      - alert: TotalorderDeadLettersUnread
        expr: min by (domain) (totalorder_domain_unread_dead_letter_topics) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The parked events of domain {{ $labels.domain }} cannot be counted.
          runbook: docs/operations/runbook.md#totalorderdeadlettersunread
      - alert: TotalorderFederationIdSlow
        expr: max by (domain, federation, id) (totalorder_federation_id_slow) == 1
        for: 10s
        labels:
          severity: critical
        annotations:
          summary: >-
            Export or subscriber {{ $labels.id }} of federation {{ $labels.federation }} is slow or stopped, as seen
            from domain {{ $labels.domain }}.
          runbook: docs/operations/runbook.md#totalorderfederationidslow
      - alert: TotalorderSiteBehind
        expr: max by (domain, federation, site) (totalorder_federation_id_waiting) == 1
        for: 10s
        labels:
          severity: critical
        annotations:
          summary: >-
            Exports or subscribers at domain {{ $labels.domain }} wait for site {{ $labels.site }} of federation
            {{ $labels.federation }}.
          runbook: docs/operations/runbook.md#totalordersitebehind
      - alert: TotalorderJobBehind
        expr: max by (domain) (totalorder_domain_problem{kind="job_behind"}) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The sequencer of domain {{ $labels.domain }} runs but does not keep up.
          runbook: docs/operations/runbook.md#totalorderjobbehind
      # This one and the next leave a sequencer to the first three alerts while live delivery continues.
      - alert: TotalorderProcessDown
        expr: >-
          up{job="totalorder"} == 0
          unless on (instance) (
            max_over_time(totalorder_info{component="sequencer"}[6h])
            and on (domain) totalorder_domain_delivery{state="live_only"} == 1
          )
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: Prometheus cannot scrape {{ $labels.instance }}.
          runbook: docs/operations/runbook.md#totalorderprocessdown
      # With service discovery, a process that is not running is no target, so it has no `up` series.
      - alert: TotalorderProcessMissing
        expr: >-
          max by (domain, group, component) (max_over_time(totalorder_info[6h]))
          unless max by (domain, group, component) (totalorder_info)
          unless on (domain, component) (
            max_over_time(totalorder_info{component="sequencer"}[6h])
            and on (domain) totalorder_domain_delivery{state="live_only"} == 1
          )
          or absent(up{job="totalorder"})
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Prometheus finds no {{ or $labels.component "totalorder" }} process.
          runbook: docs/operations/runbook.md#totalorderprocessmissing
      # This one needs kube-state-metrics. It matches the names of the Helm chart's pods.
      - alert: TotalorderPodPending
        expr: >-
          max by (namespace, pod) (
            kube_pod_status_phase{phase="Pending", pod=~".+-(sequencer|lineage|sampler|status|relay|export)-[-a-z0-9]+"}
          ) == 1
          and on (namespace) up{job="totalorder"}
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Pod {{ $labels.pod }} in namespace {{ $labels.namespace }} has been Pending for five minutes.
          runbook: docs/operations/runbook.md#totalorderpodpending
      # A standby of an export or a replica is not ready. That is no problem while another process of its id is.
      - alert: TotalorderNotReady
        expr: totalorder_ready == 0 unless on (domain, component, id) totalorder_ready{id!=""} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The {{ $labels.component }} process at {{ $labels.instance }} is not ready.
          runbook: docs/operations/runbook.md#totalordernotready
      - alert: TotalorderDomainUnobserved
        expr: max by (domain) (totalorder_domain_observed) == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: No process can read the status of domain {{ $labels.domain }}.
          runbook: docs/operations/runbook.md#totalorderdomainunobserved
      # increase() misses a loss before the first scrape, so a new counter that is above 0 counts too.
      - alert: TotalorderEventsLost
        expr: >-
          increase(totalorder_sequencer_losses_total[15m]) > 0
          or increase(totalorder_subscriber_losses_total[15m]) > 0
          or (totalorder_sequencer_losses_total > 0 unless totalorder_sequencer_losses_total offset 15m)
          or (totalorder_subscriber_losses_total > 0 unless totalorder_subscriber_losses_total offset 15m)
        labels:
          severity: critical
        annotations:
          summary: Kafka deleted events of domain {{ $labels.domain }} before they were read.
          runbook: docs/operations/runbook.md#totalordereventslost
      - alert: TotalorderSamplesFarApart
        expr: >-
          totalorder_sequencer_sample_period_seconds > 2
          or totalorder_sequencer_silent_partitions > 0
          or totalorder_sampler_silent_partitions > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Offset samples of domain {{ $labels.domain }} are far apart or incomplete.
          runbook: docs/operations/runbook.md#totalordersamplesfarapart
      - alert: TotalorderRequestsRejected
        expr: increase(totalorder_sequencer_rejections_total[10m]) > 20
        labels:
          severity: warning
        annotations:
          summary: The sequencer of domain {{ $labels.domain }} rejects many requests.
          runbook: docs/operations/runbook.md#totalorderrequestsrejected
      - alert: TotalorderFrequentTakeovers
        expr: >-
          max by (domain, id) (delta(totalorder_subscription_generation[10m])) > 20
          or max by (domain, id) (delta(totalorder_federation_id_generation[10m])) > 20
        labels:
          severity: warning
        annotations:
          summary: Processes keep taking over subscriber {{ $labels.id }} of domain {{ $labels.domain }}.
          runbook: docs/operations/runbook.md#totalorderfrequenttakeovers
      # While the job is down, a live subscriber waits for its stamps but keeps delivering.
      - alert: TotalorderSubscriberStalled
        expr: >-
          totalorder_subscriber_wait_seconds > 60 and ignoring (waits_for) totalorder_subscriber_stalled == 1
          unless ignoring (waits_for) (
            increase(totalorder_subscriber_live_total[5m]) > 0
            and on (domain) totalorder_domain_delivery{state="live_only"} == 1
          )
        labels:
          severity: warning
        annotations:
          summary: Subscriber {{ $labels.id }} is stalled, and waits for {{ $labels.waits_for }}.
          runbook: docs/operations/runbook.md#totalordersubscriberstalled
      - alert: TotalorderHandlerStuck
        expr: totalorder_subscriber_oldest_unfinished_seconds > 120
        labels:
          severity: warning
        annotations:
          summary: Subscriber {{ $labels.id }} has not finished an event for two minutes.
          runbook: docs/operations/runbook.md#totalorderhandlerstuck
      - alert: TotalorderSubscriberNotPolling
        expr: totalorder_subscriber_poll_age_seconds > 300
        labels:
          severity: warning
        annotations:
          summary: Subscriber {{ $labels.id }} has not polled for five minutes.
          runbook: docs/operations/runbook.md#totalordersubscribernotpolling
      - alert: TotalorderLineageBehind
        expr: totalorder_lineage_lag_seconds > 900
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The lineage tables of domain {{ $labels.domain }} are more than 15 minutes behind.
          runbook: docs/operations/runbook.md#totalorderlineagebehind
      - alert: TotalorderAuditViolated
        expr: totalorder_audit_violations{audit!="replicas"} > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: The audit {{ $labels.audit }} of domain {{ $labels.domain }} has found a violation.
          runbook: docs/operations/runbook.md#totalorderauditviolated
      - alert: TotalorderReplicasDiffer
        expr: totalorder_audit_differing_events > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: The replicas of service {{ $labels.service }} in domain {{ $labels.domain }} differ.
          runbook: docs/operations/runbook.md#totalorderreplicasdiffer
      # These four need `totalorder status --metrics-port` or the service's SubscriberCollector.
      - alert: TotalorderReplicaDiverged
        expr: >-
          max by (domain, id) (
            totalorder_subscription_service_state{state="differs"} == 1
            or totalorder_subscriber_service_state{state="differs"} == 1
          )
        labels:
          severity: critical
        annotations:
          summary: Replica {{ $labels.id }} of domain {{ $labels.domain }} differs from another replica.
          runbook: docs/operations/runbook.md#totalorderreplicadiverged
      - alert: TotalorderReplicaHeld
        expr: >-
          max by (domain, id) (
            totalorder_subscription_service_state{state="held"} == 1
            or totalorder_subscriber_service_state{state="held"} == 1
          )
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Replica {{ $labels.id }} of domain {{ $labels.domain }} is held at an event.
          runbook: docs/operations/runbook.md#totalorderreplicaheld
      - alert: TotalorderReplicaWaiting
        expr: >-
          max by (domain, id) (
            totalorder_subscription_service_state{state="waiting"} == 1
            or totalorder_subscriber_service_state{state="waiting"} == 1
          )
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Replica {{ $labels.id }} of domain {{ $labels.domain }} is waiting for a release.
          runbook: docs/operations/runbook.md#totalorderreplicawaiting
      - alert: TotalorderEventsKept
        expr: >-
          max by (domain, id) (
            totalorder_subscription_kept_events > 0 or totalorder_subscriber_kept_events > 0
          )
        for: 10s
        labels:
          severity: warning
        annotations:
          summary: Replica {{ $labels.id }} of domain {{ $labels.domain }} keeps {{ $value }} dropped events.
          runbook: docs/operations/runbook.md#totalordereventskept
      - alert: TotalorderProofBehind
        expr: totalorder_audit_proof_age_seconds > 900
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The proof of the order in domain {{ $labels.domain }} is more than 15 minutes old.
          runbook: docs/operations/runbook.md#totalorderproofbehind
      - alert: TotalorderRelayLagging
        expr: totalorder_relay_lag_seconds > 30
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The relay at {{ $labels.instance }} serves events that are more than 30 s old.
          runbook: docs/operations/runbook.md#totalorderrelaylagging
      - alert: TotalorderRelayFilling
        expr: totalorder_relay_unconfirmed_ratio > 0.5
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: Unstamped events fill {{ $value | humanizePercentage }} of the limit of relay {{ $labels.instance }}.
          runbook: docs/operations/runbook.md#totalorderrelayfilling
      - alert: TotalorderEdgeJournalFilling
        expr: >-
          totalorder_edge_journal_bytes / totalorder_edge_journal_limit_bytes > 0.8
          and totalorder_edge_uplink_backlog_events > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A journal of edge group {{ $labels.group }} is filling with events that are not in Kafka.
          runbook: docs/operations/runbook.md#totalorderedgejournalfilling
