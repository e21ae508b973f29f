"""Links: ways through the kernel between the task subnets of two hosts. See docs/guides/direct-routing.md."""
