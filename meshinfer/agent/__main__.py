"""`python -m meshinfer.agent`: runs the node for an additional GPU of this machine (`machine.gpu_nodes`)."""

from meshinfer.agent.main import main

main()
