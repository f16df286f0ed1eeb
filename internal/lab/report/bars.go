package report

// Bars is a horizontal bar chart. It has no axis, because every bar is labeled with its value.
type Bars struct {
	About  string  // a description for screen readers
	Max    float64 // the value of a bar of full length; a longer one is cut, and ends in an arrow
	Groups []BarGroup
}

// BarGroup is a series of bars below a heading.
type BarGroup struct {
	Name string
	Bars []Bar
}

// Bar is one row of [Bars]. If its value is 0, the label is shown as a failure.
type Bar struct {
	Name, Label string
	Value       float64
	Color       Color
}

func (b *Bars) draw(on canvas) *drawing {
	const row = 22
	d := &drawing{about: b.About, canvas: on}
	for _, group := range b.Groups {
		d.text("heading", 0, float64(d.height+row-6), "start", group.Name)
		d.height += row
		for _, bar := range group.Bars {
			b.drawBar(d, bar)
			d.height += row
		}
	}
	return d
}

// drawBar draws a bar, its name and its label at the bottom of d.
func (b *Bars) drawBar(d *drawing, bar Bar) {
	const thickness, labelWidth, arrow = 16, 70, 8
	full := float64(d.width - left - labelWidth - arrow)
	top := float64(d.height)

	end := float64(left)
	class := "broken"
	if bar.Value > 0 {
		length := max(2, full*min(1, bar.Value/b.Max))
		d.bar(bar.Color.class(), left, top, length, thickness, "")
		end = left + length + 6
		class = "name"
	}
	if bar.Value > b.Max {
		d.printf(`<path class="%s" fill="var(--color)" d="M%.1f %.1fl%d %d-%[4]d %[5]dz"/>`,
			bar.Color.class(), end-4, top, arrow, thickness/2)
		end += arrow
	}

	d.text("tick", left-6, top+thickness-4, "end", bar.Name)
	d.text(class, end, top+thickness-4, "start", bar.Label)
}
