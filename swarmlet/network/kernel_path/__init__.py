"""Connections that the kernel takes from task to task by itself (`proxy.direct`). Decision records 0129 and 0155."""
