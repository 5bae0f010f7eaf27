"""docs/from-compose.md, docs/staging.md and docs/https.md as they are printed."""
