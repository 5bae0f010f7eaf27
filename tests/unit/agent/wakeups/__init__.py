"""Tests of nodeagent/agent/wakeups/."""
