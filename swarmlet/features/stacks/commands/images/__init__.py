"""Builds the images of a stack's services, for `swarmlet image build`, `plan` and `deploy`."""
