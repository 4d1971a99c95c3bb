from relay_server.running import order, start_relay

__all__ = ["order", "start_relay"]
