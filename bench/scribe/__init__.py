"""`totalorder bench scribe`: the shape and cost of multicast trees in large overlays, simulated.

Nodes are placed on a generated transit-stub network. Each has the relay's own `RoutingState`, and a tree is the union
of the routes from its members to its key. IP multicast, the baseline, uses the shortest paths from the same root.

topology  the routers, their links and the shortest paths between them
overlay   the nodes, and routing tables that are filled directly
joins     routing tables that the join protocol builds, for comparison
trees     routes, trees, and their delay and stress
published the values of the Scribe evaluation
plots     the figures
"""
