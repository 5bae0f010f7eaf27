"""A job runs once for each deployment, and `rollback` goes back."""
