"""The prefix cache in the agent: replicas, and the transfer of blocks between nodes."""
