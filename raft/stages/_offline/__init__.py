"""What SFT, reward modelling and DPO share, because they train on fixed rows."""
