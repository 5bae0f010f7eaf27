"""docs/deploy.md and the pages that continue its example, as they are printed."""
