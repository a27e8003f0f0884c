"""Who may use the API: keys, sign-in, roles and CORS. Read `auth` first."""
