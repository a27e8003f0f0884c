"""Chat templates: which one applies, and how it renders a conversation. Read `chat_template` first."""
