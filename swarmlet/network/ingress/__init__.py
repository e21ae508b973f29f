"""HTTP from outside: by the host name and the path to a service, with certificates that the whole cluster shares."""
