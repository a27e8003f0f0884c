"""Converts what earlier releases have stored. `tests/releases` opens a home of each format.

| module | converts | when |
|---|---|---|
| `saved_chats.py` | chats that were saved as shared models | at the first start |
| `plain_jobs.py` | unencrypted files and batches | at the first start with enough disk space |
| `gguf_text.py` | wrongly derived configs and tokenizers | once for each model, in the background or before its use |
| `model_cards.py` | model cards and piece indexes that lack facts | once for each model, in the background |
| `renamed_fields.py` | earlier layouts of records, node cards and manifests | as they are read, until their next change |

Each is called by the code that owns the data, and may import that code's package. A field that was merely added has a
default instead of a migration.

Five conversions stay with their owners. `pipeline.caching.disk_cache` encrypts a plain KV block when its prompt returns,
because the key derives from the tokens. `agent.stored_models.following` imports an Ollama model again if it lacks its
template. `agent.parts`, `api.prompting.conversation_dates` and `jobs.tombstones` each convert a list in one expression.
"""
