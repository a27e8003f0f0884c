"""What happens when a laptop is lost. Start with `repairs.py`.

| step | module |
|---|---|
| remember who is away, and decide how long to wait | `absences`, `waiting` |
| find the next placement, avoiding runners that fail | `next_placements`, `failed_runners` |
| start the repair, or hand a leaving node's seats over | `repairs`, `loading_ahead` |
| continue from a disk if the memory is too small | `to_disk` |
| tell users what a loss means, or would mean | `interruptions`, `losses` |
| prepare: copies of KV caches and of layers' files | `replicas/`, `spare_layers` |

The pure searches are in `planning.failover`. A standby is a kind of seat (`seats.standbys`), and a request resumes in
`sessions.attempts`.
"""
