"""The models, data and measurements of individual benchmarks."""
