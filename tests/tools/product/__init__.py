"""One seeded simulation of the whole product: the real HTTP API on simulated agents, in virtual time.

A seed draws a household and a script of actions: clients' requests, the owner's commands, and faults. Then the faults
end, and the run goes on until the mesh is dormant. The promises are checked all along.

| file | content |
|---|---|
| `run.py` | draws, plays and shrinks a script. Start here |
| `laptops.py` | the household: agents with their API, and HTTP calls to them |
| `history.py` | what the clients and the owner have done and seen |
| `clients.py`, `owner.py`, `faults.py` | the actions, each with the routes that it uses |
| `promises.py` | the checks |

The checks know only the manual's promises, because a copy of the product's rules would share their mistakes. Threads run
inline, so real agents must test thread limits and the parsers' queues.
"""
