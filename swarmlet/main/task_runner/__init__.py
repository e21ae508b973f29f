"""The components that connect the core's task runner, controllers and data plane to the features."""
