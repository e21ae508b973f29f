"""The measurement of the volumes on this node, through the helper's jail and the containers that mount them."""
