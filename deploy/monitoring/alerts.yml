# Prometheus alerts for dmux that require an operator. Prometheus must scrape every controller as the job "dmux".
groups:
  - name: dmux
    rules:
      - alert: DmuxControllerSilent
        expr: up{job="dmux"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The controller at {{ $labels.instance }} does not answer.
          action: Check its log. `dmux get nodes` at another controller shows whether the cluster has lost it as well.

      - alert: DmuxNoLeader
        expr: dmux_raft_leader == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The controller at {{ $labels.instance }} has no quorum. Its gateway serves from what it knows, and changes and new metalinks wait.
          action: A majority of the voters must be able to reach each other; `dmux get nodes` shows which ones are missing.

      - alert: DmuxDiskLow
        expr: dmux_disk_free_bytes < 256 * 1024 * 1024
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The disk of the controller at {{ $labels.instance }} has only {{ $value | humanize1024 }}B free.
          action: Free some space, because a controller with a full disk leaves the quorum.

      - alert: DmuxDiskSlow
        expr: rate(dmux_raft_sync_seconds_sum[5m]) / rate(dmux_raft_sync_seconds_count[5m]) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The disk of the controller at {{ $labels.instance }} takes {{ $value | humanizeDuration }} for a sync on average, which delays changes and failovers.
          action: Find what else uses that disk, or move the data directory to a faster one.

      - alert: DmuxDiskHangs
        expr: dmux_disk_pending_write_seconds > 10
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A write of the controller at {{ $labels.instance }} has waited for its disk for {{ $value | humanizeDuration }}. Its gateway serves on, and its vote is missing.
          action: Check the disk of the data directory, and the kernel's log (`dmesg`).

      - alert: DmuxControllerBehind
        expr: scalar(max(dmux_raft_applied_index)) - dmux_raft_applied_index > 1000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The controller at {{ $labels.instance }} is {{ $value }} log entries behind the others.
          action: Check whether its disk or its connection to the leader is slow.

      - alert: DmuxSwitchOutOfStep
        expr: max by (instance) (max_over_time(dmux_switch_state{state="synced"}[5m])) == 0
        labels: {severity: critical}
        annotations:
          summary: The switch of {{ $labels.instance }} has differed from its plan for five minutes.
          action: "`dmux get switches` shows the reason."

      - alert: DmuxSwitchHangs
        expr: dmux_switch_state{state="no answer"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The switch of {{ $labels.instance }} keeps its connections open but does not answer.
          action: The switch process hangs or is suspended. Restart it; the controller then writes all entries again.

      - alert: DmuxNotAnnounced
        expr: dmux_announced == 0 unless on (instance) dmux_gateway_drained == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The gateway of {{ $labels.instance }} does not announce its anycast prefixes, so no client reaches it.
          action: "`dmux get announcements` shows the reason. They are announced again when it is gone."

      - alert: DmuxBgpSessionDown
        expr: dmux_bgp_session_up == 0 unless on (instance) dmux_gateway_drained == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The BGP session of {{ $labels.instance }} with {{ $labels.neighbour }} has been down for five minutes.
          action: "`dmux get announcements -o wide` shows the last error. Compare AS numbers, addresses and passwords with the neighbour's configuration."

      - alert: DmuxSwitchRefuses
        expr: dmux_switch_refused_updates > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The switch of {{ $labels.instance }} refuses {{ $value }} updates.
          action: "`dmux get switches -o wide` lists them. The usual reason is a full table."

      - alert: DmuxTableNearlyFull
        expr: dmux_switch_table_entries > 0.8 * dmux_switch_table_capacity
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The table {{ $labels.table }} of {{ $labels.instance }}'s switch has {{ $value }} entries, more than 80 % of its capacity.
          action: Reduce the routers, metalinks or groups of this gateway, or use a P4 program with a larger table.

      - alert: DmuxFlowCellsNearlyFull
        expr: dmux_flow_cells_used > 0.6 * dmux_flow_cells
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: More than 60 % of the {{ $labels.protocol }} flow table of {{ $labels.instance }} is in use. Soon new connections to anycast groups are dropped.
          action: Give the gateway more `flow_addresses`, or let servers join at further gateways. `dmux get members` shows the groups with most flows.

      - alert: DmuxGroupMembersFail
        expr: sum by (group) (dmux_group_members{state=~"serving|backup"}) == 0 and sum by (group) (dmux_group_members) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Group {{ $labels.group }} has members, but all of them are drained, silent, or fail their health checks.
          action: "`dmux get members` shows the reason for each. Until one recovers, they still get all new connections."

      - alert: DmuxGatewayUnreachable
        expr: dmux_gateway_reachable == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Gateway {{ $labels.gateway }} does not answer the probes of {{ $labels.instance }}.
          action: If the other gateways do not reach it either (`dmux get gateways`), its site is disconnected; otherwise the network between these two is broken.

      - alert: DmuxProtocolWithoutRouter
        expr: max by (protocol) (max_over_time(dmux_registrations_known[1h])) unless max by (protocol) (dmux_registrations_known)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Protocol {{ $labels.protocol }} had routers within the last hour and has none now.
          action: One of its providers must start a router; `dmux watch` shows when it registers.

      - alert: DmuxAccessLinkPromised
        expr: sum without (lease) (dmux_access_link_promised_bits_per_second) > 0.9 * dmux_access_link_capacity_bits_per_second
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: More than 90 % of access link {{ $labels.link }} at {{ $labels.instance }} is assigned.
          action: Further endpoints will soon be refused; `dmux get metalinks` lists the assigned rates.

      - alert: DmuxEndpointsSendTooMuch
        expr: rate(dmux_access_link_violations_total[5m]) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: On access link {{ $labels.link }} at {{ $labels.instance }} more than one metalink exceeds its rate.
          action: "`dmux get metalinks -o wide` lists them."

      - alert: DmuxClockWrong
        expr: abs(dmux_clock_offset_seconds) > 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The clock of {{ $labels.instance }} is wrong by {{ $value | humanizeDuration }}.
          action: Correct the clock, and synchronise it by NTP. `dmux get nodes -o wide` shows the offsets of all controllers.

      - alert: DmuxCertificateEnds
        expr: dmux_certificate_end_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: A certificate in {{ $labels.file }} of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
          action: Issue a new one (`dmux ca renew`), and copy it over the old files. The running controller loads it.

      - alert: DmuxNoGateway
        expr: max(dmux_announced) == 0 and count(dmux_announced) == count(dmux_raft_term)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No gateway announces the anycast prefixes.
          action: "`dmux status` shows the reason for each."

      - alert: DmuxNotServed
        expr: max by (kind) (dmux_findings{kind=~"no-router|no-member"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} protocols, metanets or groups have the problem {{ $labels.kind }}."
          action: "`dmux status` names them."

      - alert: DmuxPromiseFails
        expr: dmux_promises{state="failing", kind=~"cpu-port|tunnel|lan|disk"} > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: A promise of the kind {{ $labels.kind }} fails at the gateway of {{ $labels.instance }}.
          action: "`dmux status` shows the cause."

      - alert: DmuxMisconfigured
        expr: dmux_findings{kind=~"next-hop|entrance|group-entrance|access-link-missing|port|kernel-forwards|no-priority|group-unserved|reload|agent|old-cluster|founders|user-entries"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The gateway of {{ $labels.instance }} has the problem {{ $labels.kind }}.
          action: "`dmux status` shows the cause."

      - alert: DmuxOutOfService
        expr: max by (kind) (dmux_findings{kind=~"member-failing|router-problem|router-suppressed|unchecked"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The cluster has had the problem {{ $labels.kind }} for 15 minutes.
          action: "`dmux status` shows the cause."

      - alert: DmuxPeerFails
        expr: max by (kind) (dmux_findings{kind=~"peer-lost|peer-refused"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} peers have the problem {{ $labels.kind }}."
          action: "`dmux status` shows the cause."

      - alert: DmuxStillDrained
        expr: max(dmux_findings{kind="drained"}) > 0
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: Gateways, routers or members have been drained for a day.
          action: "`dmux status` lists them, with the commands that end it."
