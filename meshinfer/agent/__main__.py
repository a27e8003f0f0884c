"""`python -m meshinfer.agent`: the agent of a further GPU of this machine (`machine.gpu_nodes`)."""

from meshinfer.agent.main import main

main()
