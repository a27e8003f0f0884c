"""The texts that explain plans, refusals and unused nodes. Read `preview_texts` first."""
