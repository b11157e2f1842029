"""The management API's HTTP and gRPC servers, and the client for other nodes."""
