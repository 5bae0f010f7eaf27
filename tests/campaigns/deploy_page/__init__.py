"""docs/deploy.md and the recipes that continue its example, as they are printed."""
