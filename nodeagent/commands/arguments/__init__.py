"""The arguments and options that several verbs have."""
