"""HTTP itself: connections, routes, request bodies and streamed responses. Read `response` first."""
