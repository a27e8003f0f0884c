"""From messages to a prompt's tokens: truncation, and keeping the prefix cache hit. Read `prompts` first."""
