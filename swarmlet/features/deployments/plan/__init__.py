"""Plan a deploy, independent of HTTP. Start with `workflow`."""
