"""The campaign `bootstrap`: what can go wrong in the first run, and the printed ways on."""
