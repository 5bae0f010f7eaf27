"""docs/from-compose.md and the recipes for staging and HTTPS, as they are printed."""
