"""What describes the API to clients: the OpenAPI document, and the settings of client programs. Read `openapi` first."""
